"""A registry of advantages and losses by name, which also finds your own by `module:Class`. A new file in this folder
registers its classes itself and needs to be named nowhere else."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Generic, TypeVar

import msgspec

from gvm_stream import estimators
from gvm_stream.common.user_code import import_class, subclass, with_options

T = TypeVar("T", bound=msgspec.Struct)
C = TypeVar("C", bound=type[msgspec.Struct])


class Registry(Generic[T]):
    """Structs derived from `base`, whose fields are hyper-parameters. The configuration key `key` selects one."""

    def __init__(self, key: str, base: type[T], elsewhere: Mapping[str, str]) -> None:
        """`elsewhere` maps names from the literature that are configured in another way to an explanation how."""
        self._key = key
        self._base = base
        self._elsewhere = elsewhere
        self._classes: dict[str, type[T]] = {}

    @property
    def classes(self) -> dict[str, type[T]]:
        _import_all()
        return self._classes

    def register(self, name: str) -> Callable[[C], C]:
        """Return a class decorator that registers a class as `name`. It raises ValueError if the name is taken."""

        def add(cls: C) -> C:
            if name in self._classes:
                raise ValueError(f"{self._key} {name!r} is registered already")
            self._classes[name] = subclass(self._key, name, cls, self._base)
            return cls

        return add

    def make(self, name: str, options: dict[str, Any]) -> T:
        """Return an instance of the class called `name`, or at the import path `module:Class`, with these
        hyper-parameters. Those that are left out have their defaults. Raise ValueError for an unknown name, a path that
        cannot be imported, or a bad option."""
        if ":" in name:
            found = import_class(self._key, name, self._base)
        elif name in self.classes:
            found = self.classes[name]
        elif name in self._elsewhere:
            raise ValueError(f'{self._key} = "{name}" is unknown: {self._elsewhere[name]}')
        else:
            known = ", ".join(sorted(self.classes))
            raise ValueError(f'{self._key} = "{name}" is unknown; there are {known}, or your own as "module:Class"')
        return with_options(found, name, f"{self._key}_options", options)


@functools.cache
def _import_all() -> None:
    """Import every module of this folder, so that its classes are registered."""
    for module in pkgutil.iter_modules(estimators.__path__):
        import_module(f"{estimators.__name__}.{module.name}")
