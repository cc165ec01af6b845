"""The base class of the configuration and its sections."""

from __future__ import annotations

import msgspec


class Section(msgspec.Struct, frozen=True):
    pass
