"""The functions that `train` has saved. They may hold any value of the script, so they are kept among the user's
`private_files`. The run directory has a stub, which only names that file and the environment variables that they need.

Earlier releases have written the functions into that file of the run directory, which therefore has no such name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.common import private_files
from gvm_stream.common.credentials import HeldSecrets, hide_too, parts_of
from gvm_stream.common.migrate import run_saved
from gvm_stream.common.private_folders import folder_in_home
from gvm_stream.errors import ConfigError

SAVED = '"""The reward functions of this run, as gvm_stream.train has saved them."""'
"""First line of the file that `train` writes. It is no module of the user, and must not take the place of one."""
KEPT = "# kept as: "
NEEDS = "# needs the environment variables: "
STUB = f"""{SAVED}
{KEPT}{{name}}
{NEEDS}{{variables}}
#
# The functions may hold passwords, so they are not in this directory. Whoever has started the run has them under that
# name in ~/.local/state/gvm-stream/{private_files.FOLDER}. Only resuming and evaluating need them.
"""
HEAD_BYTES = 1 << 20
"""Size within which a file has these lines, also after the fingerprint that earlier releases have put first."""

Reference = tuple[str, int, int]
"""An environment variable, the index of one of the `parts_of` its value, and their number. 0 parts mean all of it."""


class Saved(msgspec.Struct, frozen=True):
    source: bytes
    """Python code that defines the functions. It gets `objects` as `_objects`, and `value_of` as `_value_of`."""
    objects: bytes
    fingerprint: bytes
    held: HeldSecrets
    salt: str = ""
    """A value that only the user knows, so that the name of the file tells nothing about the rest."""


def keep(saved: Saved, variables: Iterable[str]) -> bytes:
    """Store the functions, which need these environment variables, and return their stub."""
    salted = msgspec.structs.replace(saved, salt=private_files.keyed("salt"))
    name = private_files.keep(msgspec.msgpack.encode(salted, order="deterministic"))
    return STUB.format(name=name, variables=" ".join(sorted(variables))).encode()


def discard(stub: Path) -> None:
    """Delete the functions of a stub, which no run has started with. Any other file is ignored."""
    if name := _kept_as(stub):
        private_files.discard(name)


def read(stub: Path) -> Saved | None:
    """Return the functions of a stub, or None for any other file. Raise ConfigError if this user lacks them."""
    if not (name := _kept_as(stub)):
        return None
    if (content := private_files.read(name)) is None:
        raise _lacking(stub, name)
    return msgspec.msgpack.decode(content, type=Saved)


def run(file: Path, names: dict[str, Any]) -> None:
    """Define the functions of a file that begins with `SAVED` in `names`."""
    if saved := read(file):
        hide_too(saved.held)
        names |= {"_objects": saved.objects, "_value_of": value_of}
    run_saved(saved.source if saved else file.read_bytes(), str(file), names)
    names.pop("_objects", None)


def require(file: Path) -> None:
    """Raise ConfigError if `train` has saved this file, and its functions or one of their variables are missing."""
    if (name := _kept_as(file)) and not private_files.find(name):
        raise _lacking(file, name)
    for variable in _line(file, NEEDS).split():
        variable_value(variable, str(file))


def variable_value(variable: str, needed_by: str) -> str:
    if not (value := os.environ.get(variable, "").strip()):
        raise ConfigError(f"{needed_by} needs the environment variable {variable}, which is not set")
    return value


def value_of(reference: Reference) -> str:
    variable, index, count = reference
    value = variable_value(variable, "the script's function")
    if not count:
        return value
    if len(parts := parts_of(value)) != count:
        raise ConfigError(
            f"the environment variable {variable} has {len(parts)} parts; expected {count}, as when the script took "
            "it apart, or that the script is run again with resume=True"
        )
    return parts[index]


def _lacking(stub: Path, name: str) -> ConfigError:
    folder = folder_in_home(private_files.FOLDER) or f"$XDG_STATE_HOME/gvm-stream/{private_files.FOLDER}"
    return ConfigError(
        f"the run lacks the functions of {stub}, which may hold secrets and so stay with the user who has started it; "
        f"expected a whole copy of that user's file as {folder}/{name}, or that the script is run again with "
        "resume=True"
    )


def _kept_as(file: Path) -> str:
    name = _line(file, KEPT)
    return name if re.fullmatch(r"[0-9a-f]+-[0-9a-f]+", name) else ""


def _line(file: Path, prefix: str) -> str:
    """Return what follows `prefix` in a line of a file that `train` has saved, or an empty string."""
    with suppress(OSError), file.open(errors="replace") as text:  # whoever imports it will say what is wrong
        if text.read(len(SAVED)) == SAVED:
            lines = text.read(HEAD_BYTES).splitlines()
            return next((line.removeprefix(prefix) for line in lines if line.startswith(prefix)), "")
    return ""
