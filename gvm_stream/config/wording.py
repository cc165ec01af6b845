"""Wording of messages about a user's settings: as options of a command, or as arguments in Python."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from gvm_stream.common.files import INPUTS


class Detail(str):
    """A notice without effect on the result. `train` writes it to its log only."""

    __slots__ = ()


class Wording:
    """The words of the command line."""

    place = "on the command line"
    given = "as given on the command line"
    """The comment on a given value in a written configuration."""

    def source(self, file: str) -> str:
        """Name the whole configuration."""
        return file

    def place_for(self, file: str) -> str:
        """Say where an override of `file` stands."""
        return f"{self.place} for {file}"

    def data(self, path: str) -> str:
        """Name the training data."""
        return f"--data {path}"

    def setting(self, key: str, *choices: str | list[str]) -> str:
        """Show how to set a key to one of `choices`."""
        values = [one if isinstance(one, str) else shlex.quote(json.dumps(one)) if one else "[]" for one in choices]
        return f"--{key}={' or '.join(values)}" if values else f"--{key}"

    def resume(self, folder: Path) -> str:
        """Show how to continue the run in `folder`."""
        return f"gvm-stream run --resume {folder}"


class DictWording(Wording):
    """The words for overrides that `load_config` has got as a dict."""

    place = "in the overrides"


class CallWording(Wording):
    """The words of `gvm_stream.train`. They name no file that the call writes, since a refused call leaves none."""

    place = "in the call"
    given = "as given to gvm_stream.train"

    def source(self, file: str) -> str:
        return "the call"

    def place_for(self, file: str) -> str:
        return self.place

    def data(self, path: str) -> str:
        return "data" if Path(path).match(f"{INPUTS}/train-*") else f"data = {path!r}"

    def setting(self, key: str, *choices: str | list[str]) -> str:
        values = " or ".join(json.dumps(one, ensure_ascii=False) for one in choices)
        return f'config={{"{key}": {values or "..."}}}'

    def resume(self, folder: Path) -> str:
        return f"output_dir={str(folder)!r}, resume=True"


COMMAND_LINE, PYTHON_DICT, PYTHON_CALL = Wording(), DictWording(), CallWording()
