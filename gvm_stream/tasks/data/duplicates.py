"""Finds the rows of a set of prompts that repeat an earlier one, with the same answer or with another."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.verifier import ANSWER_KINDS, used_kinds
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.data.row_check import Problem
from gvm_stream.verify.extraction.extract import gold_answer
from gvm_stream.verify.gold_answers import alternatives
from gvm_stream.verify.text_match import gold_text
from gvm_stream.verify.verdict import VerdictScored, VerifyItem

SEVERAL_ANSWERS = frozenset({"reasoning_gym", "code"})
"""Verifiers that allow several gold answers: a reasoning-gym task may have two right answers, and a program may pass
two sets of tests."""


def repeat_key(prompt: Prompt, data: DataSection) -> tuple[str, str, str]:
    """Return a value that is equal for rows that are duplicates, or in conflict."""
    return prompt.text, prompt.columns, prompt.answer if data.conflicts == "keep" else ""


class Repeats:
    """The rows that have the same prompt as an earlier row, each with the number of the first of these."""

    def __init__(self, prompts: Mapping[int, Prompt], verifier: VerifierSection, data: DataSection) -> None:
        """`prompts` are the usable ones of a set, by their row numbers."""
        self._prompts, self._data = prompts, data
        first: dict[tuple[str, str, str], int] = {}
        pairs = [(row, first.setdefault(repeat_key(prompt, data), row)) for row, prompt in prompts.items()]
        pairs = [(row, earlier) for row, earlier in pairs if row != earlier]
        agree = same_answers([(prompts[row], prompts[earlier]) for row, earlier in pairs], verifier)
        self.duplicates = dict(pair for pair, same in zip(pairs, agree, strict=True) if same)
        self.conflicts = dict(pair for pair, same in zip(pairs, agree, strict=True) if not same)

    def problems(self) -> dict[int, Problem]:
        """Return why rows are left out. Of rows with different answers none is kept, as any may be the wrong one."""
        problems = {}
        for row, first in self.duplicates.items() if self._data.duplicates != "keep" else ():
            same = self._prompts[row].answer == self._prompts[first].answer
            problems[row] = Problem("duplicate", f"the same prompt{' and answer' * same} as row {first}")
        others = dict(self.conflicts)
        if self._data.conflicts == "drop":
            rivals = {first: row for row, first in reversed(self.conflicts.items())}
            others |= rivals | {row: rivals[first] for row, first in self.duplicates.items() if first in rivals}
        for row, other in others.items():
            answer = self._prompts[other].answer[:80]
            problems[row] = Problem("conflict", f"the same prompt as row {other}, whose answer is {answer!r}")
        return problems


def same_answers(pairs: Sequence[tuple[Prompt, Prompt]], verifier: VerifierSection) -> list[bool]:
    """Return for each pair whether the gold answer of each would earn the reward of the other."""
    asked = [_items(one, other, verifier) for one, other in pairs]
    items = list(dict.fromkeys(item for some in asked for item in some or ()))
    accepted = set()
    if items:
        from gvm_stream.verify.blocking import BlockingVerifier  # its processes have a limit of time and of memory

        settings = VerifierSection(
            kind=items[0].kind,
            numeric=verifier.numeric,
            math=verifier.math,
            timeout_s=verifier.timeout_s,
            memory_mib=verifier.memory_mib,
        )
        with BlockingVerifier(settings) as pool:
            verdicts = zip(items, pool.verify(items), strict=True)
            accepted = {item for item, verdict in verdicts if isinstance(verdict, VerdictScored) and verdict.accepted}
    return [some is not None and accepted.issuperset(some) for some in asked]


def _items(one: Prompt, other: Prompt, verifier: VerifierSection) -> list[VerifyItem] | None:
    """Return what the verifiers must accept for two gold answers to be the same, or None if they are not. Only the
    built-in verifiers are asked, because it is not known in which form a user's function wants an answer."""
    items: list[VerifyItem] = []
    for judged, given in ((one, other), (other, one)) if one.answer != other.answer else ():
        kinds = {judged.verifier} if judged.verifier else set(used_kinds(verifier))
        if kinds & SEVERAL_ANSWERS:
            return []
        golds, answers = alternatives(kinds, judged.answer), alternatives(kinds, given.answer)
        if not kinds & ANSWER_KINDS or kinds & {"exact", "regex"}:
            if not set(map(gold_text, golds)).issuperset(map(gold_text, answers)):
                return None
        else:
            items += _responses(sorted(kinds & ANSWER_KINDS), judged.answer, answers)
    return items


def _responses(kinds: Sequence[str], gold: str, answers: Sequence[str]) -> Iterator[VerifyItem]:
    for kind in kinds:
        for answer in answers:
            response = answer if kind in ("json", "choice") else f"\\boxed{{{gold_answer(answer)} }}"
            yield VerifyItem(answer=gold, response=response, kind=kind)
