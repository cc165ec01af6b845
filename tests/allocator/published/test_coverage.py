"""Over a long run, the selection of the recipe `recommended` forgets no prompt and no task."""

from collections import Counter

import numpy as np
import pytest

from gvm_stream.allocator import OnlineAllocator, Rollouts, Settings
from gvm_stream.config.recipes import recipe_keys
from tests.support.allocator_host import run_steps, scored
from tests.support.effort import effort

TASKS = {"short": (0.4, 200), "long": (0.4, 2000), "hard": (0.06, 200), "solved": (1.0, 200)}
"""Pass rate and tokens of a response."""
PROMPTS = [f"{task}-{number}" for task in TASKS for number in range(25)]


def task_of(prompt: str) -> str:
    return prompt.partition("-")[0]


@pytest.mark.parametrize(("with_shares", "least"), [(False, 0.06), (True, 0.24)])
def test_many_batches_have_every_prompt_and_keep_returning_to_every_task(with_shares: bool, least: float) -> None:
    keys = recipe_keys({"run.recipe": "recommended-4", "allocation.prompts_per_step": 16})
    random = np.random.default_rng(0)
    recipe = {name: keys[f"allocation.{name}"] for name in ("policy", "options", "coefficient")}
    allocator = OnlineAllocator(Settings(**recipe, budget=Rollouts(rollouts=4), prompts_per_step=16, max_lag=0), seed=0)
    for task in TASKS:
        allocator.add([prompt for prompt in PROMPTS if task_of(prompt) == task], stratum=task * with_shares)

    def outcome(item):
        rate, tokens = TASKS[task_of(item.prompt)]
        return scored(float(random.random() < rate), tokens=tokens, version=item.step)

    visits = [group.prompt for batch in run_steps(allocator, effort(400, 1000), outcome) for group in batch]
    late = visits[len(visits) // 2 :]
    assert set(visits) == set(PROMPTS)
    assert len(set(late)) >= 0.95 * len(PROMPTS)
    assert min(Counter(map(task_of, late)).values()) > least * len(late)
