"""The keys of the [verifier.code] section."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta


class CodeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cpu_s: Annotated[float, Meta(gt=0, description="Largest CPU time of one program under test, in seconds.")] = 4.0
    wall_s: Annotated[float, Meta(gt=0, description="Largest wall time of one program under test, in seconds.")] = 8.0
    memory_mib: Annotated[int, Meta(ge=16, description="Largest memory of one program under test, in MiB.")] = 512
    output_kib: Annotated[
        int, Meta(ge=1, description="Largest output that is read from one program under test, in KiB.")
    ] = 256
