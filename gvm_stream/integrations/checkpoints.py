"""The allocator's file in the checkpoints of other trainers."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.common.files import write_atomically

STATE = "gvm_stream.msgpack"


def save_state(folder: Path, state: dict[str, Any]) -> None:
    """Write the allocator's state to a checkpoint folder. Call this before the trainer saves, so that every checkpoint
    that it completes or uploads has the file."""
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / STATE, msgspec.msgpack.encode(state))


def load_state(folder: str | Path | None) -> dict[str, Any] | None:
    """Return the state in the checkpoint that a run resumes from, if any. Raise ValueError if it is damaged."""
    if not folder:
        return None
    path = Path(folder, STATE)
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=dict[str, Any])
    except FileNotFoundError:
        warnings.warn(f"{folder} has no {STATE}, so the allocator starts over", stacklevel=2)
        return None
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is damaged ({error}): delete it to let the allocator start over") from error
