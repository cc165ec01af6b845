"""Finds the functions whose rewards depend on the other responses of a group, by calling them both ways."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

import anyio
from anyio.from_thread import start_blocking_portal
from msgspec.structs import replace

from gvm_stream.config.verifier import VerifierSection, used_kinds
from gvm_stream.errors import ConfigError
from gvm_stream.verify.gold_answers import alternatives
from gvm_stream.verify.parts.messages import PartCall
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.reward_function import function_forms
from gvm_stream.verify.verdict import TIMEOUT, Verdict, VerdictScored, VerifyItem

REPEATS = 3
"""Number of times that a difference must show, so that a function which draws at random does not count."""
ROUNDING = 0.05
"""Relative difference that is put down to a model's padded batch in bfloat16, unless the rewards are round numbers."""
MADE_UP = (
    "<think>\nIt is {0}.\n</think>\n<answer>{0}</answer>\nThe answer is $\\boxed{{{0}}}$.\n"
    "Answer: {0}\n####{0}\n#### {0}"
)


class JudgedPrompt(Protocol):
    """The fields of a `tasks.data.prompts.Prompt` that a verifier gets."""

    @property
    def id(self) -> str: ...
    @property
    def text(self) -> str: ...
    @property
    def answer(self) -> str: ...
    @property
    def verifier(self) -> str: ...
    @property
    def columns(self) -> str: ...


def comparing_parts(settings: VerifierSection, prompts: Sequence[JudgedPrompt]) -> tuple[str, ...]:
    """Return the parts of the reward that need whole groups. Functions are tried on made-up responses to a prompt."""
    by_kind = {
        kind: one for one in reversed(prompts) for kind in ([one.verifier] if one.verifier else used_kinds(settings))
    }
    judge = ("judge",) if "judge" in by_kind and settings.judge.mode == "rank" else ()
    functions = function_forms(settings).take_lists if "python" in by_kind and settings.group else ()
    if settings.group is True and not functions:
        raise ConfigError("verifier.group = true has no effect; expected a function that takes the list `completions`")
    if functions and settings.group == "auto":
        with start_blocking_portal() as portal:
            functions = portal.call(_tried, settings, by_kind["python"])
    return (*judge, *functions)


async def _tried(settings: VerifierSection, prompt: JudgedPrompt) -> tuple[str, ...]:
    right = alternatives(("python",), prompt.answer)[0][:200] or "1"
    wrong = ("B" if right == "A" else "A") if right.isalpha() else "987"
    texts = (MADE_UP.format(right), f"Let me see. {MADE_UP.format(right)}", MADE_UP.format(wrong), right, right)
    first = VerifyItem(
        answer=prompt.answer, response="", prompt=prompt.id, question=prompt.text, columns=prompt.columns
    )
    items = [replace(first, response=text, tokens=len(text), token_ids=[0] * len(text)) for text in texts]
    async with VerifierPool(replace(settings, kind="python", weights={}, workers=1)) as pool:
        return await comparing_functions(pool, items)


async def comparing_functions(pool: VerifierPool, items: Sequence[VerifyItem]) -> tuple[str, ...]:
    """Return the functions that give these responses to one prompt other rewards together than alone."""
    items = [replace(item, answer=alternatives(("python",), item.answer)[0]) for item in items]
    return tuple([part for part in pool.take_lists if await _compares(pool, part, items)])


async def _compares(pool: VerifierPool, part: str, items: list[VerifyItem]) -> bool:
    seen: list[float] = []
    alone: list[Verdict | None] = [None] * len(items)

    async def ask_alone(index: int) -> None:
        (alone[index],) = (await pool.ask(PartCall(part, [items[index]]))).verdicts

    for _ in range(REPEATS):
        await ask_alone(0)
        together = [] if alone[0] == TIMEOUT else _rewards((await pool.ask(PartCall(part, items))).verdicts)
        if all(map(math.isinf, together)):
            return False
        async with anyio.create_task_group() as tasks:
            for index in range(1, len(items)):
                tasks.start_soon(ask_alone, index)
        singly = _rewards(alone)
        if _close(singly, together) or TIMEOUT in alone:
            return False
        # A lone response that always gets the same has nothing to be compared with; the group's rewards may be noisy.
        now = singly if len({*singly}) == 1 else singly + together
        if not _close(seen := seen or now, now):
            return False
    return True


def _rewards(verdicts: Sequence[Verdict | None]) -> list[float]:
    return [one.reward if isinstance(one, VerdictScored) else math.inf for one in verdicts]


def _close(first: Sequence[float], second: Sequence[float]) -> bool:
    tolerance = 1e-6 if all(round(one, 3) == one for one in first) else ROUNDING
    scale = tolerance * max((abs(one) for one in (*first, *second) if math.isfinite(one)), default=0)
    return len(first) == len(second) and all(a == b or abs(a - b) <= scale for a, b in zip(first, second, strict=True))
