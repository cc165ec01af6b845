"""The keys of the [verifier.code] section."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta


class CodeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cpu_s: Annotated[float, Meta(gt=0)] = 4.0
    """Largest CPU time of one run of a program, in seconds. Each test on standard input is a run, and all `calls` or
    `asserts` together are one."""
    wall_s: Annotated[float, Meta(gt=0)] = 8.0
    """Largest time of one run, in seconds, with its sleep and without the time in which it waits for a core."""
    memory_mib: Annotated[int, Meta(ge=16)] = 512
    """Largest resident memory of each process of a program, in MiB."""
    output_kib: Annotated[int, Meta(ge=1)] = 256
    """Largest output of a program in one test, in KiB, unless its tests expect more."""
    tolerance: Annotated[float, Meta(ge=0, lt=1)] = 1e-6
    """Largest absolute or relative error of a float that a program prints or returns."""
    tests_kib: Annotated[int, Meta(ge=1)] = 4096
    """Largest size of the inputs and outputs of a row of APPS, TACO or LiveCodeBench, in KiB. The largest tests beyond
    it are left out and reported."""
