"""The experiments of `errors.py` for rewards: on a single response, and on each one of a group whose call failed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import anyio
from msgspec.structs import replace

from gvm_stream.verify.outages.errors import may_be_failure
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

Case = tuple[VerifyItem, ...]
"""A response, followed by the others with which it was scored."""


class RewardErrors:
    """Traces the errors of one kind of reward. `comparing` are its parts that get whole groups."""

    def __init__(self, pool: VerifierPool, kind: str, comparing: Collection[str], *, evaluation: bool) -> None:
        self._pool, self._kind, self._comparing, self._evaluation = pool, kind, comparing, evaluation
        self.examples = pool.errors.examples[kind]

    async def ask(self, items: Sequence[VerifyItem], *, control: bool) -> list[Verdict]:
        asked = [replace(item, control=control) for item in items]
        if self._comparing:
            return await self._pool.verify_group(asked, self._comparing, evaluation=self._evaluation)
        return await self._pool.verify(asked)

    def is_complete(self, item: VerifyItem) -> bool:
        """Return False for a response that gets its verdict whatever the reward does."""
        return not item.truncated or self._pool.settings.overlong.mode == "score"

    def keep_examples(self, items: Sequence[VerifyItem], verdicts: Sequence[Verdict]) -> None:
        scored = [
            (item, verdict)
            for item, verdict in zip(items, verdicts, strict=True)
            if isinstance(verdict, VerdictScored) and self.is_complete(item)
        ]
        for item, verdict in scored:
            self.examples.add(item.prompt, (item, *(other for other, _ in scored if other is not item)), verdict)

    async def find_examples(self, items: Sequence[VerifyItem], verdicts: Sequence[Verdict]) -> None:
        """Score the responses of a failed group singly. If every group has one that raises, only this shows that the
        reward works."""
        if self.examples or not any(may_be_failure(verdict, evaluation=False) for verdict in verdicts):
            return
        for item in filter(self.is_complete, items):
            alone = await self._try([item])
            self.keep_examples([item], alone)
            self._pool.outages.add_control(self._kind, partial(self.ask, [item]), alone)

    async def settled(self, items: Sequence[VerifyItem], verdicts: Sequence[Verdict]) -> list[Verdict]:
        """Return the verdicts with failures in the place of the errors that responses cause. The rest of their group is
        scored without them."""
        found = dict(enumerate(verdicts))
        erred = [index for index, one in found.items() if may_be_failure(one, evaluation=self._evaluation)]
        if not (erred and await self._pool.errors.first_example(self._kind)):
            return [*verdicts]
        trial = await self._trial()

        async def decide(index: int) -> None:
            found[index] = await self._pool.errors.decide(
                self._kind, (items[index],), found[index], trial, evaluation=self._evaluation
            )

        async with anyio.create_task_group() as tasks:
            for index in erred:
                tasks.start_soon(decide, index)
        rest = [index for index, one in found.items() if _is_real(one) and self.is_complete(items[index])]
        if self._comparing and len(rest) > 1 and any(index in erred for index in rest):
            together = await self._try([items[index] for index in rest])
            if all(map(_is_real, together)):  # or else each keeps the verdict of its own trial
                found.update(zip(rest, together, strict=True))
        self.keep_examples([items[index] for index in rest], [found[index] for index in rest])
        return [*found.values()]

    async def _trial(self) -> Callable[[Case, Case], Awaitable[Verdict]]:
        """Return what scores a response alone or, if the reward cannot do that, beside those of an example."""
        example, *company = self.examples.best[0]
        if company and _is_real((await self._try([example]))[0]):
            company = []

        async def trial(row: Case, response: Case) -> Verdict:
            return (await self._try([_with_response(row[0], one) for one in (response[0], *company)]))[0]

        return trial

    async def _try(self, items: Sequence[VerifyItem]) -> list[Verdict]:
        async with self._pool.trials:
            return await self.ask(items, control=True)


def _is_real(verdict: Verdict) -> bool:
    return isinstance(verdict, VerdictScored) and not verdict.error


def _with_response(row: VerifyItem, of: VerifyItem) -> VerifyItem:
    fields = "response", "messages", "token_ids", "tokens", "truncated"
    return replace(row, **{name: getattr(of, name) for name in fields})
