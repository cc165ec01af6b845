"""The keys of the [verifier.code] section."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta


class CodeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cpu_s: Annotated[float, Meta(gt=0)] = 4.0
    """Largest CPU time of a program in all its tests, in seconds."""
    wall_s: Annotated[float, Meta(gt=0)] = 8.0
    """Largest wall time of a program in all its tests, in seconds."""
    memory_mib: Annotated[int, Meta(ge=16)] = 512
    """Largest memory of one program under test, in MiB."""
    output_kib: Annotated[int, Meta(ge=1)] = 256
    """Largest output of a program in one test, in KiB, unless its tests expect more."""
    tolerance: Annotated[float, Meta(ge=0, lt=1)] = 1e-6
    """Largest absolute or relative error of a float that a program prints or returns."""
    tests_kib: Annotated[int, Meta(ge=1)] = 4096
    """Largest size of the inputs and outputs of a row of APPS, TACO or LiveCodeBench, in KiB. The largest tests beyond
    it are left out and reported."""
