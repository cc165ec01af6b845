"""A pool of verifiers that misbehave on request, and its processes."""

from __future__ import annotations

import contextlib
from pathlib import Path

from gvm_stream.config import VerifierSection
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

FAULTS = VerifierSection(kind="python", function="tests.support.verifier_faults:misbehave", timeout_s=60.0)


def ask(response: str, answer: str = "any") -> VerifyItem:
    return VerifyItem(answer=answer, response=response)


def rewards(verdicts: list[Verdict]) -> list[float]:
    assert all(isinstance(verdict, VerdictScored) for verdict in verdicts), verdicts
    return [verdict.reward for verdict in verdicts if isinstance(verdict, VerdictScored)]


def descendants(process: int) -> set[int]:
    """Processes below this one, dead ones that nobody has waited for included."""
    found: set[int] = set()
    waiting = [process]
    while waiting:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # ended while it was looked at
            for task in Path(f"/proc/{waiting.pop()}/task").glob("*/children"):
                below = [int(child) for child in task.read_text().split()]
                found.update(below)
                waiting.extend(below)
    return found
