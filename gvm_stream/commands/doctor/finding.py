"""The result of a check."""

from __future__ import annotations

from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    result: Literal["ok", "warn", "fail"]
    """`fail` means that the run would not start or would end with an error. `warn` means that this may happen, or that
    the run is slower than it could be."""
    found: str
    advice: str = ""
    """Suggested remedy."""
