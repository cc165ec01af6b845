"""Verdicts of a pool that wait for the end of an outage."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import anyio
from msgspec.structs import replace

from gvm_stream.config.verifier import ANSWER_KINDS, VerifierSection
from gvm_stream.errors import StreamError
from gvm_stream.verify.parts.gather import parts_of
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable, VerifyItem

SELF_CONTAINED = (ANSWER_KINDS - {"code"}) | {"format", "agent"}
"""Verifiers that depend on nothing but rollout and gold answer."""

Asked = Callable[[], Awaitable[list[Verdict]]]
"""Waits for the result of a first attempt that is under way."""


def can_go_down(settings: VerifierSection, kind: str) -> bool:
    return not SELF_CONTAINED.issuperset(parts_of(settings, kind))


def ask_together(
    pool: VerifierPool, items: Sequence[VerifyItem], start_soon: Callable[..., object]
) -> dict[int, Asked]:
    """Begin the first attempts at those `items` that `score` takes one by one, and return them by index. A quick reward
    gets them in a few messages, which is several times as fast. Any other reward gets none."""
    indices = [index for index, item in enumerate(items) if can_go_down(pool.settings, item.kind)]
    if len(indices) < 2 or not pool.is_quick or pool.outages.held:
        return {}
    verdicts: dict[int, Verdict] = {}
    known = [anyio.Event() for _ in indices]

    def take(at: int, verdict: Verdict) -> None:
        verdicts[at] = verdict
        known[at].set()

    async def result(at: int) -> list[Verdict]:
        await known[at].wait()
        return [verdicts[at]]

    start_soon(pool.verify, [items[index] for index in indices], take)
    return {index: partial(result, at) for at, index in enumerate(indices)}


async def score(
    pool: VerifierPool,
    items: Sequence[VerifyItem],
    comparing: Collection[str] = (),
    *,
    evaluation: bool = False,
    first: Asked | None = None,
) -> list[Verdict]:
    """Return the verdicts on one response, or on several to one prompt, which are a group for the parts `comparing`.
    `first` is from `ask_together`."""
    settings = pool.settings

    async def attempt(*, control: bool) -> list[Verdict]:
        nonlocal first
        begun, first = first, None
        if begun:
            return await begun()
        asked = [replace(item, control=control) for item in items]
        return await (pool.verify_group(asked, comparing, evaluation=evaluation) if comparing else pool.verify(asked))

    if not items or not can_go_down(settings, items[0].kind):
        return await attempt(control=False)
    texts = {
        item.messages or item.response for item in items if not item.truncated or settings.overlong.mode == "score"
    }
    ranked = "judge" in comparing and "judge" in parts_of(settings, items[0].kind)
    asks_reward = len(texts) >= (2 if ranked else 1)
    verdicts = await pool.outages.score(attempt, kind=items[0].kind, prompt=items[0].prompt, asks_reward=asks_reward)
    if comparing or not asks_reward:  # in a group, an error cannot be traced to one response
        return verdicts
    return [await _with_blame(pool, item, verdict) for item, verdict in zip(items, verdicts, strict=True)]


async def _with_blame(pool: VerifierPool, item: VerifyItem, verdict: Verdict) -> Verdict:
    """Return a failure in the place of an error that the response causes."""

    async def verify(one: VerifyItem) -> Verdict:
        return (await pool.verify([replace(one, control=True)]))[0]

    scored = pool.scored_responses[item.kind]
    if isinstance(verdict, VerdictScored):
        scored.add(item, verdict)
        return verdict
    return await scored.blame(item, verdict, verify) if verdict.raised else verdict


async def evaluate(
    settings: VerifierSection, groups: Sequence[Sequence[VerifyItem]], comparing: Collection[str]
) -> list[Verdict]:
    """Return the verdicts on the groups of an evaluation, in order. Raise StreamError if the reward stays down."""
    groups = groups if comparing else [[item] for group in groups for item in group]
    found: dict[int, list[Verdict]] = {}

    async def score_one(index: int) -> None:
        found[index] = await score(pool, groups[index], comparing, evaluation=True)

    async def blame_one(index: int) -> None:
        if isinstance(verdict := found[index][0], VerdictUnscorable):
            found[index] = [await _with_blame(pool, groups[index][0], verdict)]

    async def score_all() -> None:
        async with anyio.create_task_group() as scoring:
            for index in range(len(groups)):
                scoring.start_soon(score_one, index)
        if not comparing:  # an error that came before the first reward had no other response to be compared with
            async with anyio.create_task_group() as scoring:
                for index in range(len(groups)):
                    scoring.start_soon(blame_one, index)
        tasks.cancel_scope.cancel()

    async with VerifierPool(settings) as pool, anyio.create_task_group() as tasks:
        tasks.start_soon(score_all)
        await pool.outages.given_up()
        tasks.cancel_scope.cancel()
    if pool.outages.fatal:
        raise StreamError(pool.outages.fatal)
    return [verdict for index in range(len(groups)) for verdict in found[index]]
