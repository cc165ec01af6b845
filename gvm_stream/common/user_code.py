"""Import of objects that users name by their import path, "module:name" or "path/file.py:name"."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import re
import sys
import uuid
from collections.abc import Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

import msgspec

from gvm_stream.common import saved_functions
from gvm_stream.common.credentials import map_texts, split_at_references
from gvm_stream.errors import ConfigError

T = TypeVar("T")
S = TypeVar("S", bound=msgspec.Struct)

_imported: dict[str, tuple[str, int]] = {}
"""The user's modules that were imported here, by name, with their file and the time of its last change."""


class NotImportable(Exception):
    """Raised if a user's object cannot be imported, with the original error as text."""


def import_path(path: str) -> object:
    """Return the object at `module:name` (or `module:name.attribute`). The current folder is searched after the import
    path. Raise NotImportable for every error, including those of the user's code."""
    module, _, name = path.rpartition(":") if ":" in path else (path, "", "")
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    before = sys.modules.keys() - {module}
    try:
        found: object = (
            _import_file(Path(module).resolve()) if module.endswith(".py") else importlib.import_module(module)
        )
        for attribute in name.split("."):
            found = getattr(found, attribute)
    except ConfigError as error:
        raise NotImportable(str(error)) from error
    except Exception as error:  # importing runs the user's code, which may raise anything
        raise NotImportable(f"{type(error).__name__}: {error}") from error
    finally:
        for new in sys.modules.keys() - before - {"__main__"}:
            if is_local(sys.modules[new]):
                file = str(sys.modules[new].__file__)
                _imported.setdefault(new, (file, _changed_at(file)))
    return found


def forget_imports() -> None:
    """Have later imports read the user's files again, if one of them has changed."""
    _import_file.cache_clear()
    importlib.invalidate_caches()
    if any(_changed_at(file) != then for file, then in _imported.values()):
        for name, (file, _) in _imported.items():
            sys.modules.pop(name, None)
            with suppress(OSError):  # it tells files apart by size and whole seconds only
                os.unlink(importlib.util.cache_from_source(file))
        _imported.clear()


def is_local(module: ModuleType | None) -> bool:
    """Return whether a module is a Python file of the user, and not of Python or of an installed package."""
    file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
    if not isinstance(file, str) or not file.endswith(".py") or re.search("/(site|dist)-packages/", file):
        return False
    return not file.startswith((os.path.dirname(os.__file__) + os.sep, f"{Path(__file__).parents[1]}{os.sep}"))


def _changed_at(file: str) -> int:
    return os.stat(file).st_mtime_ns if os.path.exists(file) else 0


def import_class(key: str, path: str, base: type[T]) -> type[T]:
    """Return the subclass of `base` at `path`, the value of the configuration key `key`. Raise ValueError if there is
    none."""
    try:
        return subclass(key, path, import_path(path), base)
    except NotImportable as error:
        raise ValueError(f'{key} = "{path}" cannot be imported: {error}') from error


def subclass(key: str, name: str, found: object, base: type[T]) -> type[T]:
    if not isinstance(found, type) or not issubclass(found, base):
        raise ValueError(f'{key} = "{name}" must be a subclass of {base.__name__}, got {found!r}')
    return found


def with_options(kind: type[S], name: str, key: str, options: dict[str, Any]) -> S:
    """Return an instance of the struct called `name`. Raise ValueError if the `options` of `key` are not its fields."""
    try:
        return msgspec.convert(with_secrets(options, key), kind)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$")
        fields = ", ".join(kind.__struct_fields__) or "no options"
        raise ValueError(f'{key}{where.rstrip("`")}: {text}; "{name}" has {fields}') from error


def require_variables(settings: object) -> None:
    """Raise ConfigError if the settings name a function that `train` has saved, and this user lacks it or an
    environment variable that it holds. A run would otherwise start, and wait for the reward."""
    for file in sorted({*re.findall(r'"([^"]+\.py):', msgspec.json.encode(settings).decode())}):
        saved_functions.require(Path(file))


def with_secrets(options: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return the `options` of `key` with the value of each ${env:NAME}. Raise ConfigError if one has none."""

    value_of = functools.partial(saved_functions.variable_value, needed_by=key)

    def filled(text: str) -> str:
        return "".join(value_of(part) if at % 2 else part for at, part in enumerate(split_at_references(text)))

    return dict(map_texts(filled, dict(options)))


@functools.cache
def _import_file(file: Path) -> ModuleType:
    """Import a file, which may import those beside it. It hides no installed module of its name, such as math."""
    if not file.is_file():
        raise FileNotFoundError(f"there is no file {file}")
    name = f"_user_file_{uuid.uuid4().hex}"
    if file.read_bytes().startswith(saved_functions.SAVED.encode()):
        saved = ModuleType(name)
        saved.__file__ = str(file)
        saved_functions.run(file, vars(saved))
        return saved
    if str(file.parent) not in sys.path:
        sys.path.append(str(file.parent))
    known = PathFinder.find_spec(file.stem) if file.stem.isidentifier() else None
    if known and known.origin == str(file):
        module = importlib.import_module(file.stem)  # by name, so that processes which it spawns find it, too
        if getattr(module, "__file__", None) == str(file):
            return module
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
