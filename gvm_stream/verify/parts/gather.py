"""Asks the parts of a reward that are computed apart. Their verdicts go into `VerifyItem.given`, and `rules.judge`
combines them with the others."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import anyio
from msgspec.structs import replace

from gvm_stream.config.verifier import FUNCTION, MODEL_KINDS, VerifierSection, functions_of, used_kinds
from gvm_stream.verify.gold_answers import alternatives
from gvm_stream.verify.parts.client import Ask
from gvm_stream.verify.parts.messages import PartCall
from gvm_stream.verify.verdict import GivenVerdict, Verdict, VerdictScored, VerifyItem

NOT_ASKED = VerdictScored(0.0, rule="truncated, so the judge is not asked")


def parts_of(settings: VerifierSection, kind: str = "") -> list[str]:
    """Return the parts of the reward of a row with the verifier `kind`, or with the configured ones."""
    kinds, functions = (kind,) if kind else used_kinds(settings), [FUNCTION + name for name in functions_of(settings)]
    return [part for one in kinds for part in (functions if one == "python" and functions else [one])]


class Gathering:
    """The verdicts of some parts on one response, or on those of a group."""

    def __init__(self, settings: VerifierSection, items: Sequence[VerifyItem], ask: Ask) -> None:
        self._items, self._ask, first = items, ask, items[0]
        self._golds = alternatives((first.kind,) if first.kind else used_kinds(settings), first.answer)
        self._last = [item.truncated and settings.overlong.mode != "score" for item in items]
        """Mask of the responses that get the lowest reward, for which the rules also score an empty one."""
        self._given: list[list[GivenVerdict]] = [[] for _ in items]
        self.judge_tokens = 0

    async def run(self, parts: Sequence[str], together: Collection[str]) -> list[VerifyItem]:
        """Return the items with the verdicts of `parts`. Those that are in `together` get all responses in one call."""
        async with anyio.create_task_group() as tasks:
            for part in parts:
                asked = [index for index, last in enumerate(self._last) if not (last and part == "judge")]
                for index in {*range(len(self._items))} - {*asked}:
                    self._give(index, part, self._golds, NOT_ASKED, NOT_ASKED)
                for golds in [self._golds] if part in MODEL_KINDS else [[gold] for gold in self._golds]:
                    for indices in [asked] if part in together and asked else [[index] for index in asked]:
                        tasks.start_soon(self._call, part, golds, indices, part in together)
        return [replace(item, given=tuple(given)) for item, given in zip(self._items, self._given, strict=True)]

    async def _call(self, part: str, golds: Sequence[str], indices: Sequence[int], together: bool) -> None:
        answer = self._items[0].answer if golds[1:] else golds[0]
        items = [replace(self._items[index], answer=answer) for index in indices]
        result = await self._ask(PartCall(part, items))
        self.judge_tokens += result.tokens
        for index, item, verdict in zip(indices, items, result.verdicts, strict=True):
            of_empty = verdict
            if self._last[index] and not together:
                (of_empty,) = (await self._ask(PartCall(part, [replace(item, response="", messages="")]))).verdicts
            self._give(index, part, golds, verdict, of_empty)

    def _give(self, index: int, part: str, golds: Sequence[str], own: Verdict | None, of_empty: Verdict | None) -> None:
        self._given[index] += [GivenVerdict(part, gold, own, of_empty) for gold in golds]
