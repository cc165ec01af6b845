"""The labelled cases of `tests/verify/`."""

from __future__ import annotations

import msgspec

from gvm_stream.verify.verdict import Verdict, VerdictScored
from tests.support import ROOT


class Case(msgspec.Struct):
    id: str
    category: str
    gold: str
    output: str
    expected: bool
    policy: bool = False
    """Debatable."""


def read_cases(name: str) -> list[Case]:
    lines = (ROOT / "tests" / "verify" / name).read_bytes().splitlines()
    return [msgspec.json.decode(line, type=Case) for line in lines]


CASES = read_cases("cases.jsonl")


def accepted(verdict: Verdict) -> bool:
    return isinstance(verdict, VerdictScored) and verdict.reward == 1.0
