"""The tokens of a prompt that others do not share."""

import numpy as np

from gvm_stream.broker.costs.prefixes import unshared_tokens
from gvm_stream.tasks.data.prompts import Prompt


def unshared(rows, batch):
    prompts = [Prompt(id="", text="", tokens=np.array(row, "<i4").tobytes(), answer="") for row in rows]
    return list(unshared_tokens(prompts, batch))


def test_each_task_has_its_own_common_prefix():
    rows = [[task] * (10 + 20 * task) + [1000 + 256 * i] * (1 + i % 3) for i in range(100) for task in (0, 1)]
    assert unshared(rows, 16) == [1 + i % 3 for i in range(100) for _ in (0, 1)]


def test_a_prompt_shares_nothing_with_itself():
    assert unshared([[1, 2, 3]], 16) == [3]
    assert unshared([[1, 2, 3], [1, 2], [4]], 16) == [1, 0, 1]
