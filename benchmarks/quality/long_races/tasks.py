"""The tasks of the races. Each row has a `solution` for supervised training, and a `kind`."""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import sources
from benchmarks.common import tasks as real
from benchmarks.common.sources import Row
from benchmarks.quality.long_races import instructions, real_mixture, recall
from benchmarks.quality.long_races.mixed_pools import easier, kind_of, unlabelled, with_traps
from benchmarks.quality.long_races.noisy import warm_up as with_words
from benchmarks.quality.long_races.noisy import warm_up_in_bfloat16, with_dead_prompts
from benchmarks.quality.long_races.rewards import right_steps, same_result, same_result_or_coin, same_text
from benchmarks.quality.long_races.skills import WARM_UP_STEPS, of_known_kinds, warm_up_rows
from benchmarks.quality.long_races.supervised import cut_and_warmed_up
from examples.arithmetic import chains
from examples.arithmetic.mixture import CHAINS, mixture


class Splits(NamedTuple):
    """No prompt is in two of these."""

    train: list[Row]
    tuning: list[Row]
    proof: list[Row]
    warm_up: list[Row]


class Task(NamedTuple):
    read: Callable[[Path], Splits]
    reward: Callable[[str, str], float]
    max_tokens: int
    model: str = "EleutherAI/pythia-14m"
    warm_up: Callable[[str, list[Row]], tuple[Any, Any]] | None = None
    """Returns the model and the tokenizer with which RL begins, given `model` and the rows of the warm-up."""
    pool: Callable[[list[Row]], list[Row]] = list
    """Chooses the training prompts."""
    sampled_prompts: int = 400
    """Number of held-out prompts on which sampled accuracy and pass@8 are measured."""
    kept_as: str = ""
    """Name under which the warmed-up model is kept, which tasks may share."""

    def splits(self, folder: Path) -> Splits:
        whole = self.read(folder)
        return whole._replace(train=self.pool(whole.train))


def slots(folder: Path) -> Splits:
    train, heldout = (
        [row | {"kind": row["slot"], "solution": row["answer"]} for row in rows] for rows in SLOTS.rows(folder)
    )
    return Splits(train, heldout[-800:], heldout[:400], [])


def calls(folder: Path) -> Splits:
    train, heldout = (
        [row | {"kind": row["intent"], "solution": row["answer"]} for row in rows] for rows in CALLS.rows(folder)
    )
    return Splits(train, heldout[-128:], heldout[:128], [])


def spans(folder: Path) -> Splits:
    """Return the questions of `slots` without instruction and examples. No request is in two splits."""
    tenths: list[dict[str, Row]] = [{} for _ in range(10)]
    for row in sources.slots(folder).train:
        request = row["prompt"].split("\n")[0].removeprefix("Request: ").strip('"')
        prompt, answer = f"{row['slot'].replace('_', ' ')}: {request}", row["answer"]
        short = {"prompt": prompt, "answer": answer, "solution": f" {answer}", "kind": row["slot"]}
        tenths[zlib.crc32(request.encode()) % 10][prompt] = short
    tuning, proof, warm_up, *train = ([*rows.values()] for rows in tenths)
    return Splits([row for rows in train for row in rows], tuning[:2400], proof[:2400], warm_up[:2000])


def arithmetic(folder: Path, prompts: int = 3072) -> Splits:
    """Return chains like those of `make run`."""

    def rows(split: chains.Split, count: int) -> list[Row]:
        drawn = chains.draw_unique(split, count, random.Random(0))
        return [one.row | _described(one) for one in drawn]

    heldout = rows("heldout", 1600)
    return Splits(rows("train", prompts), heldout[:800], heldout[800:], [])


@cache
def for_mixtures(folder: Path, count: int = CHAINS) -> Splits:
    """Return enough chains for twenty sources. The held-out ones are those of `arithmetic`, with other kinds."""
    train, *others = arithmetic(folder, count)
    return Splits(train, *([row | {"kind": kind_of(row)} for row in rows] for rows in others))


def graded(folder: Path) -> Splits:
    """Return the chains of `arithmetic`, with every running total in the gold answer."""
    return Splits(
        *([row | {"answer": f"{row['totals']} {row['answer']}"} for row in rows] for rows in arithmetic(folder))
    )


def facts(folder: Path) -> Splits:
    """Return the keys of `recall`. Each split has its own prefixes."""
    return Splits(recall.training_rows(), recall.heldout_rows("67"), recall.heldout_rows("89"), [])


def constraints(folder: Path) -> Splits:
    """Return the prompts of `instructions`. Each split has its own topics."""
    return Splits(instructions.training_rows(), instructions.tuning_rows(), instructions.proof_rows(), [])


def among_problems(folder: Path) -> Splits:
    """Return four constraints of `instructions`, with problems of GSM8K among the training prompts."""
    train, *others = map(real_mixture.of_quick_kinds, constraints(folder))
    return Splits(real_mixture.among_problems(train, folder), *others)


def skills(folder: Path) -> Splits:
    return Splits(*map(of_known_kinds, constraints(folder)))._replace(warm_up=warm_up_rows())


def _described(chain: chains.Chain) -> Row:
    solution, totals = chains.correct_demonstration(chain), " ".join(map(str, chain.totals[1:]))
    return {"kind": str(chain.level), "solution": solution, "hard_steps": chain.hard_steps, "totals": totals}


def first(count: int) -> Callable[[list[Row]], list[Row]]:
    return lambda rows: rows[:count]


SLOTS, CALLS = real.TASKS["slots"], real.TASKS["calls"]
ARITHMETIC_MODEL = str(Path(chains.__file__).with_name("model"))
SPANS = Task(spans, same_text, 14, warm_up=partial(cut_and_warmed_up, steps=200), pool=first(12_000), kept_as="spans")
NOISY = Task(arithmetic, same_result, 110, ARITHMETIC_MODEL, with_words, sampled_prompts=32, kept_as="noisy")
MIXTURE = Task(for_mixtures, same_result, 80, ARITHMETIC_MODEL, sampled_prompts=16)
MIXTURES = {
    **{str(count): MIXTURE._replace(pool=partial(mixture, learnable=count)) for count in (2, 10, 20)},
    "easier": MIXTURE._replace(read=partial(for_mixtures, count=16_000), pool=easier),
}
SKILLS_WARM_UP = partial(cut_and_warmed_up, steps=WARM_UP_STEPS)
TASKS = {
    "spans": SPANS,
    "arithmetic": Task(arithmetic, same_result, 80, ARITHMETIC_MODEL),
    "noisy": NOISY,
    "noisy_dead": NOISY._replace(pool=with_dead_prompts),
    "noisy_bfloat16": NOISY._replace(warm_up=warm_up_in_bfloat16, kept_as="noisy_bfloat16"),
    "graded": MIXTURE._replace(read=graded, reward=right_steps),
    **{f"mixture_{name}": task for name, task in MIXTURES.items()},
    **{f"unlabelled_{name}": task._replace(pool=partial(unlabelled, task.pool)) for name, task in MIXTURES.items()},
    "traps": MIXTURE._replace(pool=with_traps, reward=same_result_or_coin),
    "recall": Task(facts, same_result, 16, ARITHMETIC_MODEL, recall.warm_up, sampled_prompts=64, kept_as="facts"),
    "skills": Task(skills, instructions.follows, 32, warm_up=SKILLS_WARM_UP, sampled_prompts=120, kept_as="skills"),
    "instructions": Task(constraints, instructions.follows, 48, real.MODEL, sampled_prompts=24),
    "real_mixture": Task(among_problems, real_mixture.follows_or_solves, 48, real.MODEL, sampled_prompts=4),
    "slots": Task(slots, SLOTS.reward, SLOTS.max_tokens, real.MODEL, sampled_prompts=64),
    "calls": Task(calls, CALLS.reward, CALLS.max_tokens, real.MODEL, sampled_prompts=64),
}
