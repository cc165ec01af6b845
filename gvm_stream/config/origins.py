"""Origin of each key of a run, and the file beside its config.json that records it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.common.files import read_limited, write_atomically
from gvm_stream.config.limits import MAX_BYTES
from gvm_stream.errors import ConfigError

ORIGINS = "origins.json"


class KeyOrigin(StrEnum):
    DEFAULT = "default"
    RECIPE = "recipe"
    DERIVED = "other keys"
    HOST = "machine"
    INIT = "automatic set-up"
    TRL = "TRL arguments"
    FILE = "file"
    CALL = "call"
    OVERRIDE = "command line"
    STORED = "stored run"
    """The origin is not recorded, or config.json has been edited."""

    @property
    def is_given(self) -> bool:
        """Whether the key keeps its value when a command changes others."""
        return self not in (KeyOrigin.DEFAULT, KeyOrigin.RECIPE, KeyOrigin.DERIVED, KeyOrigin.HOST)


Origins = dict[str, KeyOrigin]


def write_origins(folder: Path, origins: Origins, values: Mapping[str, Any]) -> None:
    """Record each origin with its value, by which a later change of config.json shows."""
    entries = {key: (origins[key], value) for key, value in values.items() if key in origins}
    write_atomically(folder / ORIGINS, msgspec.json.encode(entries))


def read_origins(folder: Path, values: Mapping[str, Any]) -> Origins:
    """Return the recorded origins of the keys that still have these values; none if the file is missing or damaged."""
    with suppress(ConfigError, msgspec.DecodeError, RecursionError):
        content = read_limited(folder / ORIGINS, 2 * MAX_BYTES, "file")
        entries = msgspec.json.decode(content, type=dict[str, tuple[KeyOrigin, Any]])
        return {key: origin for key, (origin, value) in entries.items() if key in values and values[key] == value}
    return {}
