"""Verdicts of a pool that wait for the end of an outage, and count the errors that responses cause as failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import anyio

from gvm_stream.config.verifier import ANSWER_KINDS, VerifierSection
from gvm_stream.errors import StreamError
from gvm_stream.verify.outages.reward_errors import RewardErrors
from gvm_stream.verify.parts.gather import parts_of
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import Verdict, VerifyItem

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
    if not items:
        return []
    kind = items[0].kind
    errors = RewardErrors(pool, kind, comparing, evaluation=evaluation)
    ranked = "judge" in comparing and "judge" in parts_of(pool.settings, kind)

    async def attempt(*, control: bool) -> list[Verdict]:
        nonlocal first
        begun, first = first, None
        verdicts = await (begun() if begun else errors.ask(items, control=control))
        if comparing and not ranked:  # a judge that ranks is not asked about a single response
            await errors.find_examples(items, verdicts)
        return verdicts

    texts = {item.messages or item.response for item in items if errors.is_complete(item)}
    asks_reward, may_be_down = len(texts) >= (2 if ranked else 1), can_go_down(pool.settings, kind)
    with pool.errors.scoring():
        if may_be_down:
            verdicts = await pool.outages.score(attempt, kind=kind, prompt=items[0].prompt, asks_reward=asks_reward)
        else:
            verdicts = await attempt(control=False)
    settled: list[Verdict] = []
    size = len(items) if comparing else 1
    for start in range(0, len(items), size):
        call = items[start : start + size], verdicts[start : start + size]
        if asks_reward:
            errors.keep_examples(*call)
        settled += await errors.settled(*call) if may_be_down or evaluation else call[1]
    return settled


async def evaluate(
    settings: VerifierSection, groups: Sequence[Sequence[VerifyItem]], comparing: Collection[str]
) -> list[Verdict]:
    """Return the verdicts on the groups of an evaluation, in order. Raise StreamError if the reward stays down."""
    groups = groups if comparing else [[item] for group in groups for item in group]
    found: dict[int, list[Verdict]] = {}

    async def score_one(index: int) -> None:
        found[index] = await score(pool, groups[index], comparing, evaluation=True)

    async def score_all() -> None:
        async with anyio.create_task_group() as scoring:
            for index in range(len(groups)):
                scoring.start_soon(score_one, index)
        tasks.cancel_scope.cancel()

    async with VerifierPool(settings) as pool, anyio.create_task_group() as tasks:
        tasks.start_soon(score_all)
        await pool.outages.given_up()
        tasks.cancel_scope.cancel()
    if pool.outages.fatal:
        raise StreamError(pool.outages.fatal)
    return [verdict for index in range(len(groups)) for verdict in found[index]]
