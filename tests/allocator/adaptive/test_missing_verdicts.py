"""Missing verdicts change the baseline of their own prompts, and that of others only if they occur everywhere."""

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Settings


def after_an_epoch(missing_share):
    """Return an allocator whose first 400 prompts have had verdicts missing with the share of each."""
    allocator, rng = BatchAllocator(Settings(policy="adaptive"), seed=0), np.random.default_rng(0)
    for start in range(0, 400, 20):
        rows = np.repeat(np.arange(start, start + 20), 8)
        missing = rng.random(len(rows)) < [missing_share(row) for row in rows]
        allocator.commit(rows.astype(str).tolist(), np.where(missing, np.nan, rng.integers(2, size=160)), [20] * 160)
    return allocator


def has_estimated_baseline(allocator, prompt):
    """Under the leave-one-out baseline, two equal rewards have no advantage."""
    return bool(allocator.commit([prompt, prompt, "498", "498"], [1.0, 1.0, 0.0, 1.0], [20] * 4).advantages[0])


@pytest.mark.parametrize("share", [0.5, 1.0])
def test_a_few_bad_rows_leave_the_baseline_of_the_others_alone(share):
    allocator = after_an_epoch(lambda row: share * (row % 50 == 0))
    assert [has_estimated_baseline(allocator, prompt) for prompt in ("0", "1", "499")] == [False, True, True]


def test_a_prompt_gets_its_usual_baseline_back_after_enough_verdicts():
    allocator = after_an_epoch(lambda row: row == 0)
    assert [has_estimated_baseline(allocator, "0") for _ in range(9)] == [False] * 8 + [True]


def test_verdicts_that_go_missing_everywhere_are_no_penalty_on_new_prompts_either():
    assert not has_estimated_baseline(after_an_epoch(lambda _: 0.15), "499")
