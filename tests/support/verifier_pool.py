"""A pool of verifiers that misbehave on request, and its processes."""

from __future__ import annotations

from gvm_stream.config import VerifierSection
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem
from tests.support.process_tree import below

FAULTS = VerifierSection(kind="python", function="tests.support.verifier_faults:misbehave", timeout_s=60.0)


def ask(response: str, answer: str = "any") -> VerifyItem:
    return VerifyItem(answer=answer, response=response)


def rewards(verdicts: list[Verdict]) -> list[float]:
    assert all(isinstance(verdict, VerdictScored) for verdict in verdicts), verdicts
    return [verdict.reward for verdict in verdicts if isinstance(verdict, VerdictScored)]


def descendants(process: int) -> set[int]:
    return set(below(process))
