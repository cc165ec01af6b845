"""Saves functions of a script or notebook for the other processes of a run.

cloudpickle saves what the script defines by value, and everything else by its import path. This module adds what makes
a function behave there as in the script: caches, locks and log files of its own, names that it looks up at run time,
the values that the script has set in its own modules, and its settings of libraries. All of that is kept
outside the run directory (see `common/saved_functions.py`), but for keys in the environment, which are read again.
"""

from __future__ import annotations

import dis
import functools
import io
import operator
import os
import sys
import textwrap
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from importlib.machinery import PathFinder
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import cloudpickle
import msgspec
import xxhash

from gvm_stream.api.environment_values import LOADER, EnvironmentValues, encoded_keys
from gvm_stream.api.held_secrets import SecretFinder
from gvm_stream.api.library_settings import patches, settings_code
from gvm_stream.broker.fingerprints.bytecode import nested_codes
from gvm_stream.broker.fingerprints.objects import LOOK_UPS, functions_fingerprint
from gvm_stream.common.credentials import with_references
from gvm_stream.common.saved_functions import KeptFunctions, keep
from gvm_stream.common.user_code import is_local
from gvm_stream.errors import ConfigError

SOURCE = """
import contextlib
import hashlib
import io
import os
import pickle
import sys

import cloudpickle

{loader}

_first, _last = {first!r}, {last!r}
sys.path[:] = dict.fromkeys([*_first, *sys.path, *_last])
_imported = set(sys.modules)
_saved = _Unpickler(io.BytesIO(_objects))
_functions = _saved.load()
_saved.needs_variables = False  # no function names what follows
_of_script, _looked_up, _values = _saved.load()
del _saved
for _module, _owner, _name, _content, _keys in _values:
    _own = None
    # As the script had it, if an import gives something else. Only the import knows a key that has changed since.
    if _module not in _imported and _unchanged(_keys):
        with contextlib.suppress(Exception):
            _own = cloudpickle.dumps(getattr(_owner, _name))
        with contextlib.suppress(Exception):
            if _own != _content:
                setattr(_owner, _name, _Unpickler(io.BytesIO(_content)).load())
if _of_script:
    _of_script.__globals__.update(_looked_up)
    for _name, _value in _of_script.__globals__.items():  # so that multiprocessing finds them
        vars(sys.modules["__main__"]).setdefault(_name, _value)
if "gvm_stream.api.functions" not in sys.modules:  # the script itself has its settings
{settings}
globals().update(_functions)
"""
SMALL_BYTES = 1 << 20
"""Largest size of a variable of the script that is saved although no function names it."""
VARIABLE_BYTES = 32 << 20
"""Largest size of a variable of a module that is saved: a tokenizer fits, and a model is left to the import."""
FRESH: Mapping[type, Callable[[], object]] = {
    type(threading.Lock()): threading.Lock,
    type(threading.RLock()): threading.RLock,
    **{kind: kind for kind in (threading.local, ThreadPoolExecutor, ProcessPoolExecutor)},
}
"""Types of objects that belong to one process, with what makes a new one."""


class SavedFunctions(NamedTuple):
    source: bytes
    """Content of the file that stands for the functions in the run directory."""
    checksum: str
    """Checksum of the code and its scalar constants, which is all that runs of earlier releases have."""


def save_functions(functions: Mapping[str, Callable[..., object]]) -> SavedFunctions:
    """Store functions under these names. Raise ConfigError if one refers to what cannot be saved."""
    content, environment, finder = io.BytesIO(), EnvironmentValues(), SecretFinder()
    pickler = _ScriptPickler(content, environment, finder)
    try:
        pickler.dump(dict(functions))
    except Exception as error:  # raised by whatever the functions refer to
        raise ConfigError(
            f"reward {', '.join(functions)} cannot be sent to the verifier's processes"
            f"{_bad_variable(pickler)}: {error}; "
            "make such objects in a function with @functools.cache, or in a module of their own"
        ) from error
    needed = set(environment.used)
    modules = _with_imported(pickler.modules, pickler.functions)
    pickled = functools.partial(_pickled, environment=environment, finder=finder)
    values = [(module.__name__, *variable) for module in modules for variable in _variables(module, pickled)]
    scalars = (getattr(owner, name) for _, owner, name, _ in values)
    facts = [*pickler.facts, *map(repr, filter(_is_scalar, scalars))]
    facts += [Path(file).read_text(errors="replace") for file in _files(modules)]
    script = vars(sys.modules["__main__"])
    of_script = next((one for one in pickler.functions if one.__globals__ is script), None)
    looked_up = dict(_small_names(script, pickler.packages)) if pickler.looks_up else {}
    pickler.dump((of_script, looked_up, [(*value, encoded_keys(value[-1])) for value in values]))
    for function in pickler.functions:
        finder.add(dict(referred_to(function)))
    for _, owner, name, _ in values:
        finder.add({name: getattr(owner, name)})
    if patched := sorted(patches(pickler.libraries)):
        sys.stderr.write(
            f"warning: the script has replaced {', '.join(patched)}, and patches of libraries do not reach the "
            f"processes that run {', '.join(functions)}; apply them inside the function\n"
        )
    settings = textwrap.indent(settings_code(pickler.packages), "    ")
    first, last = _import_path()
    source = SOURCE.format(loader=LOADER, first=first, last=last, settings=settings)
    fingerprint = msgspec.json.encode(functions_fingerprint(functions), order="deterministic")
    stub = keep(KeptFunctions(source.encode(), fingerprint, finder.found()), content.getvalue(), needed)
    checksum = xxhash.xxh3_64_hexdigest(repr(sorted(map(with_references, facts))).encode())
    return SavedFunctions(stub, checksum)


@dataclass
class _Called:
    """Object that is unpickled as the result of a call."""

    function: Callable[..., object]
    arguments: tuple[object, ...]

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self.function, self.arguments


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickler that saves the keys of the environment by their names, and shows all other values to `finder`."""

    def __init__(
        self, file: io.BytesIO, environment: EnvironmentValues | None = None, finder: SecretFinder | None = None
    ) -> None:
        super().__init__(file)
        self._environment, self._finder = environment, finder

    def persistent_id(self, obj: object) -> object:
        reference = self._environment.saved(obj) if self._environment else None
        if self._finder and not reference:
            self._finder.add(obj)
        return reference

    def reducer_override(self, obj: Any) -> object:  # noqa: ANN401
        return (getattr, (os, "environ")) if obj is os.environ else super().reducer_override(obj)


class _ScriptPickler(_Pickler):
    """Pickler that records the modules and names that it meets."""

    def __init__(
        self, file: io.BytesIO, environment: EnvironmentValues | None = None, finder: SecretFinder | None = None
    ) -> None:
        super().__init__(file, environment, finder)
        self.functions: list[FunctionType] = []
        self.modules: set[ModuleType] = set()
        """The user's modules that are imported at loading."""
        self.libraries: set[ModuleType] = set()
        self.packages: set[str] = set()
        self.facts: list[str] = []
        self.looks_up = False
        """True if a function of the script may use names that its code does not show."""

    def reducer_override(self, obj: Any) -> object:  # noqa: ANN401
        kind = type(obj)
        if kind in FRESH:
            return FRESH[kind], ()
        if kind in (weakref.WeakKeyDictionary, weakref.WeakValueDictionary):
            return kind, (dict(obj),)
        if obj is sys.stdout or obj is sys.stderr:
            return getattr, (sys, "stdout" if obj is sys.stdout else "stderr")
        if kind is io.TextIOWrapper and not obj.closed and obj.writable() and isinstance(obj.name, str):
            return open, (os.path.abspath(obj.name), "a", 1, obj.encoding)
        if kind is type(_CACHED) and not _is_importable(obj):
            limits = obj.cache_parameters()
            return operator.call, (_Called(functools.lru_cache, (limits["maxsize"], limits["typed"])), obj.__wrapped__)
        if kind is CodeType:  # cloudpickle would drop the name of the file, which tracebacks need
            code = _Called(*self.dispatch_table[kind](obj))
            return operator.methodcaller("replace", co_filename=obj.co_filename), (code,)
        reduced = self._reduced(obj)
        if kind is FunctionType and reduced is not NotImplemented:
            self._note(obj)
        return reduced

    def _reduced(self, obj: object) -> object:
        named = isinstance(obj, FunctionType | type | type(_CACHED))
        module = obj if isinstance(obj, ModuleType) else sys.modules.get(obj.__module__) if named else None
        if module is None or module.__name__ == "__main__":
            return super().reducer_override(obj)
        own = is_local(module)
        if own and not _is_on_path(module) and sys.modules.get(module.__name__) is module:
            cloudpickle.register_pickle_by_value(module)
            own = False
        reduced = super().reducer_override(obj)
        if reduced is NotImplemented:  # it is saved by its name
            self.packages.add(module.__name__.partition(".")[0])
            (self.modules if own else self.libraries).add(module)
        return reduced

    def _note(self, function: FunctionType) -> None:
        self.functions.append(function)
        codes = list(nested_codes(function.__code__))
        names = [name for code in codes for name in code.co_names]
        self.looks_up |= function.__globals__ is vars(sys.modules["__main__"]) and not LOOK_UPS.isdisjoint(names)
        values = [*(function.__defaults__ or ()), *(value for _, value in referred_to(function))]
        values += [value for code in codes for value in code.co_consts]
        self.facts.append(repr(([code.co_code for code in codes], names, list(filter(_is_scalar, values)))))


class _LimitedBuffer(io.BytesIO):
    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, content: Any) -> int:  # noqa: ANN401
        if self.tell() + memoryview(content).nbytes > self._limit:
            raise OverflowError
        return super().write(content)


_CACHED = functools.cache(len)


def referred_to(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the global and enclosed variables of a function."""
    names = dict.fromkeys(name for code in nested_codes(function.__code__) for name in code.co_names)
    yield from ((name, function.__globals__[name]) for name in names if name in function.__globals__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            yield name, cell.cell_contents


def _bad_variable(pickler: _ScriptPickler) -> str:
    """Return the words that name the variable which could not be saved."""
    for function in reversed(pickler.functions):
        for name, value in referred_to(function):
            try:
                _ScriptPickler(io.BytesIO()).dump(None if isinstance(value, FunctionType) else value)
            except Exception:  # raised by the user's object
                return f", because {function.__name__} uses `{name}`"
    return ""


def _small_names(script: Mapping[str, object], packages: set[str]) -> Iterator[tuple[str, object]]:
    """Yield those variables of the script that are small, and make no process import further packages."""
    for name, value in list(script.items()):
        if not name.startswith("__"):
            with suppress(Exception):  # raised by the user's object
                (trial := _ScriptPickler(_LimitedBuffer(SMALL_BYTES))).dump(value)
                if trial.packages <= {*packages, *sys.stdlib_module_names, "cloudpickle"}:
                    yield name, value


def _with_imported(modules: set[ModuleType], functions: list[FunctionType]) -> list[ModuleType]:
    """Return the user's modules with those of the user's that they import, or that `functions` do when called."""
    found = sorted(modules, key=operator.attrgetter("__name__"))

    def follow(value: object) -> None:
        module = sys.modules.get(value.__module__) if isinstance(value, FunctionType | type) else value
        if isinstance(module, ModuleType) and module not in found and is_local(module) and _is_on_path(module):
            found.append(module)

    for function in functions:
        for name in _operands(function, "IMPORT_NAME"):
            follow(sys.modules.get(name))
    for module in found:
        for value in list(vars(module).values()):
            follow(value)
            for name in _operands(value, "IMPORT_NAME") if isinstance(value, FunctionType) else ():
                follow(sys.modules.get(name))
    return found


def _operands(function: FunctionType, operation: str) -> list[str]:
    steps = (step for code in nested_codes(function.__code__) for step in dis.get_instructions(code))
    return [step.argval for step in steps if step.opname == operation]


def _files(modules: list[ModuleType]) -> list[str]:
    return [file for module in modules if (file := module.__file__ or "").endswith(".py") and os.path.isfile(file)]


def _variables(module: ModuleType, pickled: Callable[[object], bytes]) -> Iterator[tuple[object, str, bytes]]:
    """Yield the variables of a module and of its classes, which the script may have set: owner, name and pickled value.
    Those that a function sets together with one that is not saved are left out: a flag such as `loaded` would lie."""
    own = {name: value for name, value in vars(module).items() if not name.startswith("__")}
    defined = {name: one for name, one in own.items() if _is_importable(one) and one.__name__ == name}
    saved = {name: pickled(one) for name, one in own.items() if name not in defined and type(one) is not ModuleType}
    kept = {name for name, content in saved.items() if content}
    for one in defined.values():
        if isinstance(one, FunctionType) and one.__module__ == module.__name__:
            assigned = saved.keys() & _operands(one, "STORE_GLOBAL")
            kept -= set() if assigned <= kept else assigned
        elif isinstance(one, type) and one.__module__ == module.__name__ and not issubclass(one, Enum):
            data = [name for name, value in vars(one).items() if name[0] != "_" and not hasattr(value, "__get__")]
            yield from ((one, name, content) for name in data if (content := pickled(vars(one)[name])))
    yield from ((module, name, saved[name]) for name in sorted(kept))


def _pickled(value: object, environment: EnvironmentValues, finder: SecretFinder) -> bytes:
    """Return a value as cloudpickle saves it, or nothing if it is too large or unsavable."""
    with suppress(Exception):  # raised by the user's object
        _Pickler(content := _LimitedBuffer(VARIABLE_BYTES), environment, finder).dump(value)
        return content.getvalue()
    return b""


def _is_scalar(value: object) -> bool:
    return value is None or type(value) in (bool, int, float, str, bytes) or isinstance(value, PurePath)


def _is_importable(obj: Any) -> bool:  # noqa: ANN401
    with suppress(Exception):  # raised by the user's object
        return (
            obj.__module__ != "__main__" and operator.attrgetter(obj.__qualname__)(sys.modules[obj.__module__]) is obj
        )
    return False


def _is_on_path(module: ModuleType) -> bool:
    """Return whether another process finds the module by its name."""
    top = sys.modules.get(module.__name__.partition(".")[0])
    finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec") and finder is not PathFinder)
    if top is None or top.__name__ == "__main__":
        return False
    found = PathFinder.find_spec(top.__name__) or next(
        filter(None, (f.find_spec(top.__name__, None) for f in finders)), None
    )
    return found is not None and found.origin == getattr(top, "__file__", None)


def _import_path() -> tuple[list[str], list[str]]:
    """Return the folders of the import path that come before those of Python and its packages, and the later ones."""
    folders = [os.path.abspath(folder) for folder in sys.path]
    start = folders.index(library) if (library := os.path.dirname(os.__file__)) in folders else len(folders)
    installed = (os.path.join(sys.prefix, "lib"), os.path.join(sys.base_prefix, "lib"))
    first, last = (
        [one for one in part if not one.startswith(installed)] for part in (folders[:start], folders[start:])
    )
    return first, last
