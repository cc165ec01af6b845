"""The learner with prefix trees and with padded rows: CPU seconds and peak memory of a step, each in a new process.

The model is SmolLM2-135M-Instruct in float32, the tokens are random, and the keys have their defaults.

    python -m benchmarks.speed.prefix_tree --json
"""

from __future__ import annotations

import os
import resource
import time
from concurrent.futures import ProcessPoolExecutor

from benchmarks.common.report import finish, machine, parser, say

CASES = {"groups of 8": (1, 8, 500, 50), "nothing shared": (8, 1, 60, 100)}
"""Prompts, responses to each, and the tokens of either."""


def step(case: str, way: str) -> dict[str, float]:
    import numpy as np
    import torch

    from gvm_stream.common.processes.system import keep_freed_memory
    from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection
    from gvm_stream.learner.main import KEPT_BYTES
    from gvm_stream.learner.model import load_model
    from gvm_stream.learner.step import forward_backward
    from gvm_stream.learner.trainer import Trainer
    from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout

    torch.set_num_threads(1)
    keep_freed_memory(KEPT_BYTES)
    if way == "rows":
        forward_backward.why_rows = lambda *_: "for comparison"
    rng, model = np.random.default_rng(0), ModelSection(path="HuggingFaceTB/SmolLM2-135M-Instruct")
    learner = LearnerSection(measure_every=0, max_logprob_mismatch=100, lr=1e-9, mini_batches=1, device="cpu")
    config = Config(model=model, data=DataSection(train="-"), learner=learner)
    trainer = Trainer(config, load_model(model.path, "float32", "cpu"))

    def tokens(count: int) -> bytes:
        return rng.integers(100, 40_000, count).astype("<i4").tobytes()

    def train(prompts: int, size: int, prompt: int, response: int) -> float:
        same = {"logprobs": np.full(response, -14, "<f4").tobytes(), "spans": ((0, 0, response),), "truncated": False}
        groups = []
        for number in range(prompts):
            rollouts = tuple(
                TrainRollout(rollout_id=work, reward=work % 2, tokens=tokens(response), lag=0, coefficient=1.0, **same)
                for work in range(number * size, (number + 1) * size)
            )
            known = {"group": number, "prompt": "", "weight": 1.0, "prior": (1.0, 1.0)}
            groups.append(TrainGroup(prompt_tokens=tokens(prompt), rollouts=rollouts, **known))
        started = time.process_time()
        assert trainer.train(1, groups, lambda: None).trained
        return time.process_time() - started

    train(1, 1, 8, 8)
    return {"seconds": train(*CASES[case]), "gib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20}


def main() -> None:
    options, cases = parser(__doc__).parse_args(), {}
    os.environ["THP_MEM_ALLOC_ENABLE"] = "1"
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for case in CASES:
            rows, tree = (pool.submit(step, case, way).result() for way in ("rows", "tree"))
            ratios = {"times_faster": rows["seconds"] / tree["seconds"], "memory": tree["gib"] / rows["gib"]}
            cases[case] = {"rows": rows, "tree": tree, **ratios}
            say(f"{case}: {cases[case]}")
    finish({"benchmark": "prefix_tree", "machine": machine(), "cases": cases}, as_json=options.json)


if __name__ == "__main__":
    main()
