"""The import path of a fork, whose folder and PYTHONPATH may differ from the server's."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib.machinery import PathFinder

from gvm_stream.common.forks.request import CannotFork, ForkRequest
from gvm_stream.dependencies.unmatched import CHILDREN


def python_path(environment: Mapping[str, str], folder: str = "") -> list[str]:
    """Return the entries of PYTHONPATH as a process in `folder` reads them."""
    entries = value.split(os.pathsep) if (value := environment.get("PYTHONPATH")) else []
    return [os.path.abspath(os.path.join(folder, entry)) for entry in entries]


def start_up_hook(paths: list[str]) -> str:
    """Return the user's sitecustomize.py in these folders, or an empty string. Debuggers and profilers put one on
    PYTHONPATH, and expect it to run at the start of every process."""
    spec = PathFinder.find_spec("sitecustomize", [path for path in paths if path != str(CHILDREN)])
    return (spec and spec.origin) or ""


def import_path(request: ForkRequest) -> list[str]:
    """Return the `sys.path` of a new Python. Raise CannotFork if it would import other files than the server has."""
    first, wanted = [request.folder] * (not sys.flags.safe_path), python_path(request.environment, request.folder)
    own = [path for path in python_path(os.environ) if path != str(CHILDREN)]
    if missing := [path for path in own if path not in wanted]:
        raise CannotFork(f"its PYTHONPATH lacks {missing[0]}, which the fork server has")
    added = [path for path in first + wanted if path not in sys.path]
    for path in added:
        sys.path_importer_cache.pop(path, None)  # its files may have changed since the last request
    if hook := start_up_hook([path for path in wanted if path in added]):
        raise CannotFork(f"{hook} must run at its start")
    whole = [*first, *dict.fromkeys(wanted + sys.path[len(first) :])]
    for name, module in list(sys.modules.items()) if added else ():
        if "." not in name and name not in ("__main__", "sitecustomize") and PathFinder.find_spec(name, added):
            spec = PathFinder.find_spec(name, whole)
            if spec and spec.origin and spec.origin != getattr(module, "__file__", spec.origin):
                raise CannotFork(f"{spec.origin} has the name of a module that the fork server has imported")
    return whole
