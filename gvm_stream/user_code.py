"""Import of objects that users name by their import path, "module:name" or "path/file.py:name"."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

import msgspec

T = TypeVar("T")
S = TypeVar("S", bound=msgspec.Struct)


class NotImportable(Exception):
    """Raised if a user's object cannot be imported, with the original error as text."""


def import_path(path: str) -> object:
    """Return the object at `module:name` (or `module:name.attribute`). The current folder is searched after the import
    path. Raise NotImportable for every error, including those of the user's code."""
    module, _, name = path.rpartition(":") if ":" in path else (path, "", "")
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    try:
        found: object = (
            _import_file(Path(module).resolve()) if module.endswith(".py") else importlib.import_module(module)
        )
        for attribute in name.split("."):
            found = getattr(found, attribute)
    except Exception as error:  # importing runs the user's code, which may raise anything
        raise NotImportable(f"{type(error).__name__}: {error}") from error
    return found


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
        return msgspec.convert(options, kind)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$")
        fields = ", ".join(kind.__struct_fields__) or "no options"
        raise ValueError(f'{key}{where.rstrip("`")}: {text}; "{name}" has {fields}') from error


@functools.cache
def _import_file(file: Path) -> ModuleType:
    """Import a file, which may import those beside it. It hides no installed module of its name, such as math."""
    if not file.is_file():
        raise FileNotFoundError(f"there is no file {file}")
    if str(file.parent) not in sys.path:
        sys.path.append(str(file.parent))
    known = PathFinder.find_spec(file.stem) if file.stem.isidentifier() else None
    if known and known.origin == str(file):
        module = importlib.import_module(file.stem)  # by name, so that processes which it spawns find it, too
        if getattr(module, "__file__", None) == str(file):
            return module
    spec = importlib.util.spec_from_file_location(f"_user_file_{len(sys.modules)}", file)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
