"""Ranks the training rows that a person should check: set aside, with a repeated other answer, or merely hard.

If a gold answer is wrong, the model gives the true one about as often as it succeeds on similar prompts, and it is
rejected each time. If the row is hard, the model fails as on similar prompts, and seldom twice in the same way. The
odds are the ratio of the probabilities of a row's rollouts under the two, times the odds before any rollout.

The odds only rank the rows. A model also repeats mistakes of its own, at any odds, so the words say what was seen.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.broker.run_data import RunData
from gvm_stream.stream.report.schema import RowToCheck
from gvm_stream.tasks.data.prompts import PromptSet

PRIOR_ODDS = 1 / 30
"""Odds of a wrong gold answer before any rollout."""
WORTH_A_LOOK, MIN_REPEATS = 0.25, 4
"""Odds, and rejections of one answer, from which a row is listed for its repeated answer. A check is cheap."""
MOSTLY = 0.75
"""Share of a row's failures from which one answer makes up most of them."""
REPEATS = Posterior.of(np.array([0.5]), np.array([1.5]))
"""Distribution of the probability that a model repeats its wrong answer to a hard prompt."""
STRENGTH = 2.0
"""Greatest weight of the similar prompts, in rollouts. A single prompt may differ much from them."""
MAX_ROLLOUTS = 64
"""Number of rollouts beyond which a row is judged by its shares, so that no probability underflows."""
REPORTED, SHOWN_CHARACTERS = 20, 200

CAUSES = {"set_aside": "set aside", "wrong_gold": "another answer repeated", "hard": "hard"}
"""The causes in the order in which to check them, each with its words."""


class Suspect(NamedTuple):
    position: int
    cause: str
    why: str
    odds: float = 0.0
    """Odds that the gold answer is wrong."""


def suspects(state: RunData) -> list[Suspect]:
    """Return the rows that are quarantined or have only failed, in the order in which to check them."""
    allocator, found = state.allocator, []
    ids, quarantined = allocator.prompts.ids, allocator.prompts.quarantined
    version = max(state.newest_version, 0)
    a, b = allocator.estimates.prior_of(np.arange(len(ids)), version).matched()
    for position, prompt in enumerate(ids):
        successes, failures = allocator.evidence(prompt)
        if reason := state.unscorable.set_aside.get(prompt):
            found.append(Suspect(position, "set_aside", f"no response can be scored: {reason}"))
        elif position in quarantined:
            found.append(Suspect(position, "set_aside", "its rollouts fail, or its verdicts cannot be trusted"))
        elif failures and not successes:
            repeats = min(state.rejected.most_frequent(prompt)[1], failures)
            found.append(unsolved(position, failures, repeats, float(a[position]), float(b[position])))
    return sorted(found, key=lambda one: ([*CAUSES].index(one.cause), -one.odds))


def rows_to_check(state: RunData, prompts: PromptSet) -> list[RowToCheck]:
    """Return the first suspects, for the report."""
    return [
        RowToCheck(
            id=(prompt := prompts.train[one.position]).id,
            cause=one.cause,
            why=one.why,
            prompt=prompt.text[:SHOWN_CHARACTERS],
            answer=prompt.answer[:SHOWN_CHARACTERS],
            rejected_answer=state.rejected.most_frequent(prompt.id)[0],
        )
        for one in suspects(state)[:REPORTED]
    ]


def repeated_answers(state: RunData) -> list[int]:
    """Return the number of rows that are never solved and mostly get one answer, and that of all rows with enough
    rollouts to tell. Unlike the odds, this holds if so many gold answers are wrong that similar prompts fail too."""
    repeated = judged = 0
    for prompt in state.allocator.prompts.ids:
        successes, failures = state.allocator.evidence(prompt)
        if successes + failures >= MIN_REPEATS:
            judged += 1
            repeats = state.rejected.most_frequent(prompt)[1]
            repeated += not successes and repeats >= max(MIN_REPEATS, MOSTLY * failures)
    return [repeated, judged]


def unsolved(position: int, failures: int, repeats: int, a: float, b: float) -> Suspect:
    """Judge a row whose most frequent answer was rejected `repeats` times, under the prior Beta(a, b)."""
    odds, similar = _odds(failures, repeats, a, b), f"similar prompts succeed in {a / (a + b):.0%}"
    if odds >= WORTH_A_LOOK and repeats >= MIN_REPEATS:
        why = f"the same answer was rejected in {repeats} of {failures} rollouts, and {similar}"
        return Suspect(position, "wrong_gold", why, odds)
    rollouts = "1 rollout" if failures == 1 else f"{failures} rollouts"
    return Suspect(position, "hard", f"no success in {rollouts}, and {similar}", odds)


def _odds(failures: int, repeats: int, a: float, b: float) -> float:
    scale, weight = min(1.0, MAX_ROLLOUTS / failures), min(1.0, STRENGTH / (a + b))
    failures, repeats = round(scale * failures), max(round(scale * repeats), 1)
    similar = Posterior.of(np.array([weight * a]), np.array([weight * b]))
    if_wrong = similar.moment(repeats, failures - repeats)
    if_hard = similar.moment(0, failures) * REPEATS.moment(repeats - 1, failures - repeats)
    return PRIOR_ODDS * float(if_wrong[0] / if_hard[0])
