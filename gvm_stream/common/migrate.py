"""Lets the functions that an earlier version of `train` has saved find the classes of modules that have moved since."""

from __future__ import annotations

import pickle
from typing import Any

MOVED = {"gvm_stream.environments.factory": "gvm_stream.tasks.environments.trl_factory"}
"""The modules that saved functions name, by their former paths."""


class _MovedUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:  # noqa: ANN401
        return super().find_class(MOVED.get(module, module), name)


def run_saved(source: bytes, file: str, names: dict[str, Any]) -> None:
    """Run a file of `api/functions.py`, which defines its functions in `names`."""
    names["_MovedUnpickler"] = _MovedUnpickler
    exec(compile(source.replace(b"pickle.Unpickler", b"_MovedUnpickler"), file, "exec"), names)
