"""Recognizes data sets with tests of programs, and decides on the limits that their tests need."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from gvm_stream.config import VerifierSection
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.verify.code.gold import read_tests
from gvm_stream.verify.code.syntax import statements

START_S = 0.02
"""Time that the sandbox may need around a test on a busy machine, in seconds."""


def are_tests(values: Sequence[object]) -> bool:
    """Return whether most of the filled cells of a column hold tests, judged by about 20 from all over it."""
    filled = [value for value in values if value]
    filled = filled[:: 1 + len(filled) // 20]
    return 2 * sum(map(_is_tests, filled)) > len(filled)


def _is_tests(value: object) -> bool:
    for entry in ("", "any"):  # another column may name it
        try:
            code = read_tests(value, entry).asserts
        except ValueError:
            continue
        return not code or bool(re.search(r"\bassert", code) and statements(code))
    return False


def decide_limits(draft: Draft, max_tests: int) -> None:
    """Decide on the time and memory of a program that has up to `max_tests` tests."""
    limits = VerifierSection().code
    if max_tests and "verifier.timeout_s" not in draft:
        draft.decide(
            "verifier.code.cpu_s", min(30.0, limits.cpu_s + max_tests // 5), f"for up to {max_tests:,} tests together"
        )
        draft.decide("verifier.code.wall_s", 2 * float(str(draft.given("verifier.code.cpu_s"))), "twice the CPU time")
        draft.decide("verifier.code.memory_mib", 1024, "programs for contests ask for large stacks")
    wall_s = float(str(draft.given("verifier.code.wall_s") or limits.wall_s))
    draft.decide(
        "verifier.timeout_s", math.ceil(wall_s + 5 + max_tests * START_S), "the program's time and the sandbox's"
    )
