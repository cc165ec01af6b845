"""The keys of the [verifier.code] section."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta


class CodeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cpu_s: Annotated[float, Meta(gt=0, description="Largest CPU time of a program in all its tests, in seconds.")] = 4.0
    wall_s: Annotated[float, Meta(gt=0, description="Largest wall time of a program in all its tests, in seconds.")] = (
        8.0
    )
    memory_mib: Annotated[int, Meta(ge=16, description="Largest memory of one program under test, in MiB.")] = 512
    output_kib: Annotated[
        int, Meta(ge=1, description="Largest output of a program in one test, in KiB, unless its tests expect more.")
    ] = 256
    tolerance: Annotated[
        float,
        Meta(ge=0, lt=1, description="Largest absolute or relative error of a float that a program prints or returns."),
    ] = 1e-6
    tests_kib: Annotated[
        int,
        Meta(
            ge=1,
            description="Largest size of the inputs and outputs of a row of APPS, TACO or LiveCodeBench, in KiB. The "
            "largest tests beyond it are left out and reported.",
        ),
    ] = 4096
