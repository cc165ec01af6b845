"""The functions that `train` has saved. They may hold any value of the script, so they are kept among the user's
`private_files`. The run directory has a stub, which only names those files and the variables that they need.

Earlier releases have written the functions into that file of the run directory, which therefore has no such names.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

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
{KEPT}{{names}}
{NEEDS}{{variables}}
#
# The functions may hold passwords, so they are not in this directory. Whoever has started the run has them under these
# names in ~/.local/state/gvm-stream/{private_files.FOLDER}. Only resuming and evaluating need them.
"""
HEAD_BYTES = 1 << 20
"""Size within which a file has these lines, also after the fingerprint that earlier releases have put first."""

Reference = tuple[str, int, int]
"""An environment variable, the index of one of the `parts_of` its value, and their number. 0 parts mean all of it."""


class KeptFunctions(msgspec.Struct, frozen=True):
    source: bytes
    """Python code that defines the functions. It gets their pickle as `_objects`, and `value_of` as `_value_of`."""
    fingerprint: bytes
    held: HeldSecrets
    salt: str = ""
    """A value that only the user knows, so that the name of a file tells nothing about the rest."""


def keep(saved: KeptFunctions, objects: bytes, variables: Iterable[str]) -> bytes:
    """Store functions and return their stub. Their pickle `objects` may hold a model, and so has a file of its own."""
    salt = private_files.keyed("salt")
    contents = msgspec.msgpack.encode(replace(saved, salt=salt), order="deterministic"), objects + salt.encode()
    names: list[str] = []
    with ExitStack() as undo:
        for content in contents:
            names.append(private_files.keep(content))
            undo.callback(private_files.discard, names[-1])
        undo.pop_all()
    return STUB.format(names=" ".join(names), variables=" ".join(sorted(variables))).encode()


def discard(stub: Path) -> None:
    """Delete the functions of a stub, which no run has started with. Any other file is ignored."""
    for name in _kept_as(stub):
        private_files.discard(name)


def read(stub: Path) -> KeptFunctions | None:
    """Return the functions of a stub, or None for any other file. Raise ConfigError if this user lacks them."""
    names = _kept_as(stub)
    return msgspec.msgpack.decode(_content(stub, names[0]), type=KeptFunctions) if names else None


def run(file: Path, variables: dict[str, Any]) -> None:
    """Define the functions of a file that begins with `SAVED` among `variables`."""
    if saved := read(file):
        hide_too(saved.held)
        variables |= {"_objects": _content(file, _kept_as(file)[1]), "_value_of": value_of}
    run_saved(saved.source if saved else file.read_bytes(), str(file), variables)
    variables.pop("_objects", None)


def is_lacking(file: Path) -> bool:
    """Return whether a file is a stub whose functions this user does not have."""
    return not all(map(private_files.find, _kept_as(file)))


def require(file: Path) -> None:
    """Raise ConfigError if `train` has saved this file, and its functions or one of their variables are missing."""
    if is_lacking(file):
        raise _lacking(file)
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


def _content(stub: Path, name: str) -> bytes:
    if (content := private_files.read(name)) is None:
        raise _lacking(stub)
    return content


def _lacking(stub: Path) -> ConfigError:
    folder = folder_in_home(private_files.FOLDER) or f"$XDG_STATE_HOME/gvm-stream/{private_files.FOLDER}"
    return ConfigError(
        f"the run lacks the functions of {stub}, which may hold secrets and so stay with the user who has started it; "
        f"expected whole copies of that user's files {' and '.join(_kept_as(stub))} in {folder}, or that the script "
        "is run again with resume=True"
    )


def _kept_as(file: Path) -> list[str]:
    """Return the names of the `KeptFunctions` of a stub and of their pickle, or nothing for any other file."""
    found = re.fullmatch(r"(\w+-\w+) (\w+-\w+)", _line(file, KEPT))
    return [*found.groups()] if found else []


def _line(file: Path, prefix: str) -> str:
    """Return what follows `prefix` in a line of a file that `train` has saved, or an empty string."""
    with suppress(OSError), file.open(errors="replace") as text:  # whoever imports it will say what is wrong
        if text.read(len(SAVED)) == SAVED:
            lines = text.read(HEAD_BYTES).splitlines()
            return next((line.removeprefix(prefix) for line in lines if line.startswith(prefix)), "")
    return ""
