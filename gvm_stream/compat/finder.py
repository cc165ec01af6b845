"""Serves the paths and names of `aliases.py`: `from gvm_stream.learner.advantages import Advantage` gives the class of
`gvm_stream.estimators.advantages`. No module is loaded twice."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from inspect import Parameter, signature
from types import CodeType, ModuleType

from gvm_stream.compat.aliases import FORMER_PACKAGES, MOVED, PARAMETERS, RENAMED, SPLIT

PACKAGE = "gvm_stream."


class OldNames(MetaPathFinder, Loader):
    """Finds modules by their old paths, for `import` and for `python -m`, and gives modules their old names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        name = fullname.removeprefix(PACKAGE) if fullname.startswith(PACKAGE) else ""
        if name in MOVED:
            found = find_spec(PACKAGE + MOVED[name])
            return ModuleSpec(fullname, self, is_package=bool(found and found.submodule_search_locations is not None))
        spec = PathFinder.find_spec(fullname, path) if name in RENAMED or name in FORMER_PACKAGES else None
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                for part in SPLIT.get(name, ()):
                    vars(module).update(vars(import_module(PACKAGE + part)) | vars(module))
                if name in FORMER_PACKAGES:
                    module.__path__ = []
                _add_names(module, RENAMED.get(name, {}))

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(PACKAGE + MOVED[spec.name.removeprefix(PACKAGE)])
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """The module has run already; only the import system has just given it the spec of its old path."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the module's code, for `python -m`."""
        found = find_spec(PACKAGE + MOVED[fullname.removeprefix(PACKAGE)])
        assert found is not None
        assert isinstance(found.loader, InspectLoader)
        return found.loader.get_code(found.name)


def find(path: str) -> object:
    """Return what has this path within gvm_stream: a name in a module, or a module that has moved."""
    if path in MOVED:
        return import_module(PACKAGE + path)
    module, _, name = path.rpartition(".")
    return getattr(import_module(PACKAGE + module), name)


def _add_names(module: ModuleType, names: dict[str, str]) -> None:
    """Names that have gone to another module are looked up when they are used, since that module may import this."""
    exported = getattr(module, "__all__", None) or [name for name in vars(module) if not name.startswith("_")]
    for old, new in names.items():
        owner, _, member = old.rpartition(".")
        if owner:
            kind = getattr(module, owner)
            found = _method(getattr(kind, new), PARAMETERS[old]) if old in PARAMETERS else _attribute(new)
            setattr(kind, member, find(new) if "." in new else found)
        elif "." not in new:
            setattr(module, old, getattr(module, new))
            exported = [*exported, old]
        elif module.__name__.removeprefix(PACKAGE) in SPLIT:
            exported = [*exported, old]
    vars(module).update(__all__=exported, __getattr__=partial(_elsewhere, module.__name__, names))


def _method(new: Callable[..., object], old_names: dict[str, str]) -> object:
    new_names = {old: name for name, old in old_names.items()}

    @wraps(new)
    def method(*arguments: object, **keywords: object) -> object:
        if not keywords:
            return new(*arguments)
        # The old keyword wins: `dataclasses.replace` passes it beside the unchanged value under the new one.
        kept = {name: value for name, value in keywords.items() if name not in new_names}
        return new(*arguments, **kept | {new_names[old]: keywords[old] for old in keywords.keys() & new_names})

    parameters = [one.replace(name=old_names.get(name, name)) for name, one in signature(new).parameters.items()]
    parameters += [Parameter(name, Parameter.KEYWORD_ONLY, default=None) for name in old_names]
    vars(method)["__signature__"] = signature(new).replace(parameters=parameters)
    return method


def _attribute(name: str) -> property:
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def _elsewhere(module: str, names: dict[str, str], name: str) -> object:
    if name not in names:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return find(names[name])
