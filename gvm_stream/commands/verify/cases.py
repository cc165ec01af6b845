"""Conformance cases: a gold answer, a response and the verdict that people agree on, one JSON object per line."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from gvm_stream.errors import DataError
from gvm_stream.verify.verdict import Verdict, VerdictScored


class Case(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    gold: str
    output: str
    """Response of a model."""
    expected: bool
    """Whether the response should be accepted."""
    policy: bool = False
    """Whether the expected verdict is a matter of policy, so that people could also decide the other way."""
    category: str = ""
    prompt: str = ""
    columns: dict[str, object] = {}
    """Arguments of a reward function besides gold and output."""


class Judged(msgspec.Struct, frozen=True):
    case: Case
    verdict: Verdict

    @property
    def accepted(self) -> bool:
        """Whether the response is a success. A response without a verdict is not accepted."""
        return isinstance(self.verdict, VerdictScored) and self.verdict.accepted

    @property
    def right(self) -> bool:
        return self.accepted == self.case.expected

    @property
    def unscorable(self) -> bool:
        return not isinstance(self.verdict, VerdictScored)


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """Numbers of right and wrong verdicts, where total = right + wrong_accepts + wrong_rejects. An unscorable case
    counts as not accepted: it is right if the response should be rejected, and a wrong reject otherwise. In both cases
    it is also counted in `unscorable`."""

    total: int
    right: int
    wrong_accepts: int
    wrong_rejects: int
    unscorable: int
    wrong_ids: list[str]


class CaseReport(Counts, frozen=True, kw_only=True):
    non_policy: Counts
    """The same counts without the cases that are a matter of policy."""


def read_cases(path: Path) -> list[Case]:
    """Return the cases in a file. Raise DataError if it cannot be read, has no case, or has a line that is none."""
    try:
        lines = path.read_bytes().removeprefix(b"\xef\xbb\xbf").splitlines()
    except OSError as error:
        raise DataError(f"case file {str(path)!r} cannot be read: {error.strerror}") from error
    cases = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            cases.append(msgspec.json.decode(line, type=Case))
        except (msgspec.DecodeError, RecursionError) as error:
            raise DataError(
                f"{str(path)!r}, line {number}: {error}; expected an object with id, gold and output (texts) and "
                "expected (true or false)"
            ) from error
    if not cases:
        raise DataError(f"case file {str(path)!r} holds no case")
    return cases


def count(judged: Sequence[Judged]) -> Counts:
    return Counts(
        total=len(judged),
        right=sum(one.right for one in judged),
        wrong_accepts=sum(one.accepted and not one.case.expected for one in judged),
        wrong_rejects=sum(not one.accepted and one.case.expected for one in judged),
        unscorable=sum(one.unscorable for one in judged),
        wrong_ids=[one.case.id for one in judged if not one.right],
    )


def report(judged: Sequence[Judged]) -> CaseReport:
    non_policy = count([one for one in judged if not one.case.policy])
    return CaseReport(**msgspec.structs.asdict(count(judged)), non_policy=non_policy)
