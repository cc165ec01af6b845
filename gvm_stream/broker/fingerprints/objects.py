"""The fingerprint of a script's functions, with all values that they reach.

Unlike a pickle, it is the same in every process: it has no addresses, line numbers or orders of sets. Variables that
the functions change themselves, such as counters and caches, are kept apart as `Fingerprint.state`.
"""

from __future__ import annotations

import copyreg
import decimal
import dis
import functools
import inspect
import logging
import os
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path, PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

import xxhash

from gvm_stream.broker.fingerprints.bytecode import (
    Name,
    accesses,
    computes_attribute_names,
    constant_keys,
    imported_modules,
    instructions,
)
from gvm_stream.broker.fingerprints.fingerprint import Fingerprint, References, checksum_of
from gvm_stream.broker.fingerprints.references import references_of
from gvm_stream.broker.fingerprints.sources import find_module
from gvm_stream.common.credentials import parts_of, secret_variables
from gvm_stream.common.user_code import is_local

FUNCTIONS = "the script's functions or the values that they read (as compiled by Python {}.{})".format(
    *sys.version_info
)
LOOK_UPS = frozenset({"globals", "eval", "exec"})
BY_VALUE = frozenset({
    "argparse", "array", "builtins", "collections", "datetime", "decimal", "fractions", "numpy", "operator", "re",
    "regex", "string", "types",
})  # fmt: skip
"""Packages whose objects pickle alike whenever they are equal."""
WITHOUT_VALUE = frozenset({"abc", "asyncio", "concurrent", "io", "logging", "thread", "threading", "weakref"})
"""Packages whose objects, such as locks and logs, decide no reward."""
NOT_SCORING = ("__init__", "__post_init__", "__new__", "__eq__", "__hash__", "__setattr__", "__delattr__")
PLAIN_BASES = ("abc", "argparse", "builtins", "types", "typing")
READS_ALL = frozenset({"__dict__", "asdict", "astuple", "attrgetter", "getattr", "vars"})
"""Names by which code reads attributes that it does not name."""
FORMAT_FIELD = re.compile(r"\{\w*\.([\w.]+)")


def functions_fingerprint(functions: Mapping[str, object]) -> tuple[Fingerprint, References]:
    """Return the fingerprint of functions or callable objects. None of them is called."""
    walk = _Walk(functions, survey=_Walk(functions))
    return walk.fingerprint, walk.references()


class _Walk:
    def __init__(self, functions: Mapping[str, object], survey: _Walk | None = None) -> None:
        """`survey` is a first walk, which has found all code."""
        self._survey, self._changing = survey, survey.changing() if survey else set()
        self._keys = constant_keys(survey.scoring_codes() if survey else ())
        self._variables = variables = secret_variables()
        self._secrets = [
            *variables.items(),
            *((name, part) for name in variables for part in parts_of(variables[name])),
        ]
        self._owners: dict[str, str] = survey._owners if survey else {}
        """The variables in which the code looks up a constant key, by that key."""
        self._seen: dict[int, tuple[object, str]] = {}
        """Checksums by id. The objects are kept so that no id is used twice."""
        self._functions: list[FunctionType] = []
        self._called = {"__call__", "__getitem__", "forward"}
        """Names that are used outside `NOT_SCORING`. Other methods only set an object up."""
        self._methods: set[int] = set()
        self._texts: set[str] = set()
        self._words: set[str] = set()
        self._names = Counter[str]()
        """Number of uses of each name of a variable, an attribute or a library."""
        self._logs: set[str] = set()
        self._modules: set[tuple[str, str]] = set()
        self._imported: dict[str, ModuleType] = {}
        self._state: list[tuple[str, object, str]] = []
        """Names and values for `Fingerprint.state`, with the reason."""
        self.fingerprint = found = Fingerprint()
        found.parts[FUNCTIONS] = checksum_of([self._checksum(one, name) for name, one in functions.items()])
        for name, module in sorted(self._imported.items()):
            used = {key: value for key, value in vars(module).items() if key in self._words and key[:2] != "__"}
            found.parts[f"the values in module {name}"] = checksum_of(self._members("variable", used.items()))
        if "decimal" in self._names:
            found.parts["the decimal context"] = checksum_of(decimal.getcontext().prec, decimal.getcontext().rounding)
        if "mpmath" in self._names and (mpmath := sys.modules.get("mpmath")):
            found.parts["the precision of mpmath"] = checksum_of(mpmath.mp.prec)
        for name, value, reason in self._state:
            found.add(Fingerprint(state={f"{self._label(name)} (which {reason})": self._checksum(value, name)}))

    def scoring_codes(self) -> list[CodeType]:
        return [one.__code__ for one in self._functions if id(one) not in self._methods or one.__name__ in self._called]

    def changing(self) -> set[Name]:
        """Return the names of what a call of the functions may change."""
        found = set()
        for code in self.scoring_codes():
            parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            for path, changes in accesses(code):
                if changes and (path[0].kind == "variable" or path[0].text in parameters):
                    found.add(path[-1])
        return found

    def references(self) -> References:
        folders = {os.path.dirname(function.__code__.co_filename) for function in self._functions}
        found = references_of(self._names, self._texts & self._words, self._texts, folders)
        return References(self._modules, found.files - self._logs, found.words, found.reads)

    def _checksum(self, value: object, name: str) -> str:
        """Return a text that stands for a value. `name` is that of its variable."""
        if value is None or type(value) in (bool, float, complex):
            return repr(value)
        if type(value) is int:
            return hex(value)
        if type(value) is str or isinstance(value, PurePath):
            self._texts.add(text := str(value))
            if "{" in text:
                self._called.update(".".join(FORMAT_FIELD.findall(text)).split("."))
            named = self._with_names(text)
            return named if named != text and named in self._variables else repr(named)
        if type(value) is bytes:
            for variable, secret in self._secrets:
                value = value.replace(os.fsencode(secret), os.fsencode(variable))
            return xxhash.xxh3_64_hexdigest(value)
        if id(value) not in self._seen:
            self._seen[id(value)] = value, "itself"
            try:
                content = self._content(value, name)
            except Exception:  # raised by the user's object
                content = self._unknown(value, name)
            self._seen[id(value)] = value, checksum_of(type(value).__name__, content)
        return self._seen[id(value)][1]

    def _label(self, name: str) -> str:
        """Return a name for messages. These are stored in the run directory, so the key of a dict is left out."""
        return f"`{self._owners[name]}[...]`" if name in self._owners else f"`{name}`"

    def _with_names(self, text: str) -> str:
        """Return a text with the names of variables in the place of their secrets. A new key makes no other reward."""
        for variable, secret in self._secrets:
            text = text.replace(secret, variable)
        return text

    def _content(self, value: Any, name: str) -> object:  # noqa: ANN401
        if isinstance(value, FunctionType | type | ModuleType):
            return self._definition(value, name)
        if isinstance(value, MethodType):
            self._called.add(value.__name__)
            return self._checksum((value.__func__, value.__self__), name)
        if isinstance(value, BuiltinFunctionType):
            return value.__name__, self._checksum(value.__self__, name)
        if isinstance(value, functools.partial | functools.partialmethod):
            return self._checksum((value.func, value.args), name), self._members("local", value.keywords.items())
        if isinstance(value, Enum):
            return value.name, self._checksum((type(value), value.value), name)
        items = self._items(value, name)
        if _is_own(type(value)):
            return self._checksum(type(value), name), items, self._instance(value)
        return self._of_library(value, name) if items is None else items

    def _instance(self, value: object) -> object:
        """Return the content of an object's attributes. Those that no code reads, such as the other options of a
        script, are state. What the base class of a library reads cannot be seen."""
        attributes = dict(_attributes(value))
        plain = all(_is_own(kind) or kind.__module__ in PLAIN_BASES for kind in type(value).__mro__)
        if plain and self._survey and (read := self._survey._called).isdisjoint(READS_ALL):
            self._state += [(name, attributes.pop(name), "no code names") for name in sorted(attributes.keys() - read)]
        return self._members("attribute", attributes.items())

    def _items(self, value: object, name: str) -> object:
        """Return the content of a container; None for other objects."""
        if isinstance(value, list | tuple | set | frozenset):
            items = [self._checksum(item, name) for item in value]
            return sorted(items) if isinstance(value, set | frozenset) else items
        if not isinstance(value, dict | MappingProxyType):
            return repr(value) if isinstance(value, str | int | float) else None
        factory = value.default_factory if isinstance(value, defaultdict) else None
        default = self._checksum(factory(), name) if factory in (int, float, str, list, set, dict) else None
        pairs = [
            (self._checksum(key, name), checksum)
            for key, item in value.items()
            if not self._is_state(Name("key", key), item) and (checksum := self._checksum(item, name)) != default
        ]
        keys = [key for key, _ in pairs]  # their order may come from a set
        order, state = f"the order of {self._label(name)}", self.fingerprint.state
        if not any(name == one.text for one in self._changing):
            state[order] = checksum_of(state.get(order), keys)
        return sorted(pairs), self._checksum(factory, name)

    def _of_library(self, value: Any, name: str) -> object:  # noqa: ANN401
        kind = type(value)
        package = kind.__module__.partition(".")[0].lstrip("_")
        if isinstance(value, CodeType):  # its instructions are among those of its function
            return None
        if package in WITHOUT_VALUE:
            handlers = [value, *getattr(value, "handlers", ()), *logging.root.handlers] * (package == "logging")
            self._logs |= {one.baseFilename for one in handlers if isinstance(one, logging.FileHandler)}
            return None
        if package in ("builtins", "functools"):
            for wrapped in ("__wrapped__", "fget", "func"):
                if hasattr(value, wrapped):
                    return self._checksum(getattr(value, wrapped), name)
        if (torch := sys.modules.get("torch")) and isinstance(value, torch.Tensor):
            content = value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
            return tuple(value.shape), xxhash.xxh3_64_hexdigest(content)
        if torch and isinstance(value, torch.nn.Module):
            return self._checksum(value.state_dict(), name)
        if package == "typing":
            return _without_addresses(value)
        if package == "pandas":
            return self._checksum(list(value.items()), name)  # an index may repeat its labels
        if package not in BY_VALUE or kind.__module__.startswith("numpy.random"):
            return self._unknown(value, name)
        if package in ("argparse", "types") and hasattr(value, "__dict__"):
            return self._instance(value)
        if package in ("re", "regex"):
            return value.pattern, int(value.flags)
        reduced = copyreg.dispatch_table[kind](value) if kind in copyreg.dispatch_table else value.__reduce_ex__(4)
        if isinstance(reduced, str):
            return reduced
        return self._checksum([list(one) if isinstance(one, Iterator) else one for one in reduced[1:]], name)

    def _unknown(self, value: object, name: str) -> object:
        self.fingerprint.unknown.add(f"{self._label(name)} ({type(value).__name__})")
        return None

    def _definition(self, value: FunctionType | type | ModuleType, name: str) -> object:
        module = _module_of(value)
        if not _is_own(value):
            self._names[getattr(module, "__name__", "").partition(".")[0]] += 1
            if isinstance(value, FunctionType) and "<locals>" in value.__code__.co_qualname:  # a decorator's result
                inner = {"registry": value.registry} if hasattr(value, "registry") else _enclosed(value)
                self._functions.append(value)
                return value.__name__, self._members("variable", inner.items())
            return value.__name__
        if module and module.__name__ != "__main__" and is_local(module):
            file = Path(str(module.__file__)).absolute()
            depth = module.__name__.count(".") + (file.stem == "__init__")
            self._modules.add((str(file), str(file.parents[depth])))
        if isinstance(value, FunctionType):
            return self._function(value)
        members = {
            key: one
            for key, one in vars(value).items()
            if not (key[0] == key[-1] == "_" or inspect.ismemberdescriptor(one))
            or (isinstance(one, FunctionType) and key not in ("__repr__", "__annotate_func__") and _is_own(one))
        }
        if isinstance(value, ModuleType):
            return self._members("variable", members.items())
        members["annotations"] = _without_addresses(inspect.get_annotations(value))  # a schema validates by them
        if hasattr(value, "model_json_schema"):  # of pydantic
            members["schema"] = value.model_json_schema()
        self._methods |= {id(getattr(one, "__func__", one)) for one in members.values()}
        return self._checksum(value.__bases__, name), self._members("attribute", members.items())

    def _function(self, function: FunctionType) -> object:
        self._functions.append(function)
        code, name = function.__code__, function.__name__
        steps = instructions(code)
        words = {step.argval for step in steps if isinstance(step.argval, str) and "FAST" not in step.opname}
        self._words |= words
        self._names.update(s.argval for s in steps if s.opcode in dis.hasname or s.opname == "LOAD_DEREF")
        if name not in NOT_SCORING:
            self._called |= words if computes_attribute_names(steps) else words - {"getattr"}
        for module in imported_modules(steps):
            self._modules |= {(str(file), str(root)) for file, root in find_module(module, local=True)}
            if is_local(sys.modules.get(module)):
                self._imported[module] = sys.modules[module]
        for path, _ in accesses(code):
            self._owners |= {step.text: path[0].text for step in path if step.kind == "key"}
        variables, values = function.__globals__ | _enclosed(function), []
        for path in sorted({path for path, _ in accesses(code) if path[0].kind == "variable"}):
            if path[0].text in variables:
                values += self._read(variables[path[0].text], path)
            elif path[0].text in LOOK_UPS:
                self.fingerprint.unknown.add(f"the variables that {name} reaches by `{path[0].text}`")
        parameters = code.co_varnames[: code.co_argcount]
        defaults = dict(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
        return (
            [(s.opname, self._checksum(s.argval, name) if "CONST" in s.opname else s.argrepr or s.arg) for s in steps],
            parameters,
            values,
            self._members("local", (defaults | (function.__kwdefaults__ or {})).items()),
            self._members("attribute", ((key, one) for key, one in vars(function).items() if key[:2] != "__")),
        )

    def _read(self, value: Any, path: tuple[Name, ...]) -> list[str]:  # noqa: ANN401
        """Return the checksum of what a path leads to, unless that is state. So a reward that reads `args.limit` does
        not depend on `args.steps`."""
        name, *rest = path
        for step in rest:
            if name in self._changing and not isinstance(value, ModuleType):
                break
            if step.kind == "key" and type(value) is dict:
                value, name = value.get(step.text), step
            elif isinstance(value, ModuleType) and is_local(value) and step.text in vars(value):
                value, name = vars(value)[step.text], step if step in self._changing else Name("variable", step.text)
            elif step.kind == "attribute" and step in self._changing:
                value, name = getattr(value, "__dict__", {}).get(step.text), step
            elif step.kind == "attribute" and step.text in (attributes := dict(_attributes(value))):
                value, name = attributes[step.text], step
            else:
                break
        return [] if self._is_state(name, value) else [self._checksum(value, name.text)]

    def _members(self, kind: Any, members: Iterable[tuple[str, object]]) -> list[tuple[str, str]]:  # noqa: ANN401
        fixed = {name: value for name, value in members if not self._is_state(Name(kind, name), value)}
        return [(name, self._checksum(self._entries(Name(kind, name), fixed[name]), name)) for name in sorted(fixed)]

    def _entries(self, name: Name, value: object) -> object:
        """Return a value, but of a dict of options only the entries that the code reads. The others are state."""
        if type(value) is not dict or not (keys := self._keys.get(name)):
            return value
        if others := {key: one for key, one in value.items() if key not in keys}:
            self._state.append((f"{name.text}[...]", others, "no code names"))
        return {key: one for key, one in value.items() if key in keys}

    def _is_state(self, name: Name, value: object) -> bool:
        """Return whether the functions change a variable, and if so, keep its value for `Fingerprint.state`."""
        if changing := name in self._changing:
            self._state.append((name.text, value, "the code itself changes"))
        return changing


def _module_of(value: FunctionType | type | ModuleType) -> ModuleType | None:
    if isinstance(value, ModuleType):
        return value
    return sys.modules.get(
        value.__globals__.get("__name__", "") if isinstance(value, FunctionType) else value.__module__
    )


def _is_own(value: FunctionType | type | ModuleType) -> bool:
    """Return whether the user has defined it, and no library."""
    if (module := _module_of(value)) is None:  # a file that was run without an import, or a compiled extension
        return not isinstance(value, type) or any(isinstance(one, FunctionType) for one in vars(value).values())
    return module.__name__ == "__main__" or is_local(module)


def _without_addresses(value: object) -> str:
    return re.sub(" at 0x[0-9a-f]+", "", repr(value))


def _enclosed(function: FunctionType) -> dict[str, object]:
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            found[name] = cell.cell_contents
    return found


def _attributes(value: object) -> Iterator[tuple[str, object]]:
    """Yield the attributes and slots of an instance, without cached properties."""
    if isinstance(value, type | ModuleType | FunctionType):
        return
    for name, attribute in getattr(value, "__dict__", {}).items():
        if not isinstance(getattr(type(value), name, None), functools.cached_property):
            yield name, attribute
    for kind in filter(_is_own, type(value).__mro__):
        slots = (name for name, one in vars(kind).items() if inspect.ismemberdescriptor(one))
        yield from ((name, getattr(value, name, None)) for name in slots)
