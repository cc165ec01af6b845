"""The TRL driver. It runs in a process of its own, since TRL changes warnings and seeds."""

import json

import pytest

from tests.support import ROOT, forks

SCRIPT = """
import json, sys
from pathlib import Path
from benchmarks.common.with_trl import train

model, folder = map(Path, sys.argv[1:])
rows, responses = [{"prompt": f"{n}+1=", "answer": str(n + 1), "kind": "sum"} for n in range(1, 5)], []
fields = {"max_steps": 2, "per_device_train_batch_size": 8}

def reward(response, answer):
    responses.append(response)
    return float(response.endswith(answer))

whole = train(model, rows, reward, 40, folder / "first", fields)
truncated = train(folder / "first", rows, reward, 2, folder / "second", fields, allocation="adaptive")
(folder / "result").write_text(json.dumps([whole[:2], truncated[:2], responses]))
"""


@pytest.mark.stream
def test_it_counts_tokens_saves_the_model_and_scores_no_truncated_response(tmp_path):
    forks.output("-c", SCRIPT, str(ROOT / "examples/arithmetic/model"), str(tmp_path))
    (tokens, steps), truncated, responses = json.loads((tmp_path / "result").read_text())
    assert (steps, truncated, len(responses)) == (2, [16 * 2, 2], 16)
    assert tokens > 16 * 2
    assert all("####" in response for response in responses)
