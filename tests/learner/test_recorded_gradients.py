"""Every method moves the weights as it did when `stored/gradients.json` was recorded.

A change that should alter numbers records them again: `GVM_STREAM_RECORD=1 pytest` on this file.
"""

from __future__ import annotations

import json
import os

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from gvm_stream.config.file import parse_config
from gvm_stream.estimators.advantages import ADVANTAGES
from gvm_stream.estimators.losses import LOSSES
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from tests.support import ROOT
from tests.support.families import save_family

RECORDED = ROOT / "tests" / "stored" / "gradients.json"
MAX_TOKENS = 12
TEACHER = {"teacher": "teacher"}
CASES = {
    **{f"advantage {name}": {"advantage": name} for name in ADVANTAGES.classes},
    **{f"loss {name}": {"loss": name} for name in LOSSES.classes},
    **{f"loss {name}": {"loss": name, **TEACHER} for name in ("distill", "distill_top_k", "pg_top_k")},
    **{f"aggregate {name}": {"aggregate": name} for name in ("seq_mean", "seq_const", "token_mean", "delta_l")},
    **{f"demonstrations {name}": {"demonstrations": name, "advantage": "grpo"} for name in ("hapo", "dypo", "egspo")},
    "hapo with a critic": {"demonstrations": "hapo", "advantage": "poise"},
    "egspo with gvpo and opob": {"demonstrations": "egspo", "loss": "gvpo", "advantage": "opob"},
    "kl and entropy": {"kl_coefficient": 0.3, "entropy_bonus": 0.1, "demonstrations": "egspo"},
    "measured norms": {"energies": "lm_head", "measure_every": 1, "mini_batches": 1},
    "turns": {"advantage": "rloo"},
    "turns with a teacher": {"loss": "distill", **TEACHER},
    "turns with routers": {"loss": "rspo"},
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for name, family, seed in (("policy", "Llama", 0), ("teacher", "Llama", 1), ("experts", "Qwen3-MoE", 0)):
        save_family(family, folder / name, seed)
    return folder


def batch(step, turns):
    """Groups of several sizes, some without a success or a failure, with a stale and an empty rollout."""
    rng, groups, ids = np.random.default_rng(step), [], iter(range(1, 1000))

    def tokens(count):
        return rng.integers(3, 60, count).astype("<i4").tobytes()

    def rollout(reward, length, lag):
        spans = ((0, 0, length),) if length else ()
        if turns and length > 7:
            spans = ((CONTEXT, 0, 2), (0, 2, 3), (OBSERVED, 3, 4), (1, 4, 5), (CONTEXT, 5, 7), (1, 7, length))
        return TrainRollout(
            rollout_id=next(ids),
            reward=reward,
            tokens=tokens(length),
            logprobs=rng.normal(-4.8, 0.2, length).astype("<f4").tobytes(),
            spans=spans,
            truncated=length == MAX_TOKENS,
            lag=lag,
            coefficient=rng.normal(),
            answers=tuple(rng.integers(0, 2, 12).astype(float).tolist()),
        )

    for number, rewards in enumerate([(1, 0, 0), (0, 0), (1, 1, 0, 0.25), (1, 1), (0,), (0, 1), (0, 0, 0), (1, 0, 1)]):
        rollouts = [rollout(float(reward), int(rng.integers(2, MAX_TOKENS + 1)), 1) for reward in rewards]
        rollouts += [rollout(2.0, 5, 9), rollout(0.0, 0, 0)] if number == 0 else []
        groups.append(
            TrainGroup(
                group=10 * step + number,
                prompt=f"train-{number}",
                prompt_tokens=tokens(3 + number % 3),
                weight=1 + number / 4,
                prior=(0.5, 2.0),
                rollouts=tuple(rollouts),
                solution=tokens(6),
            )
        )
    return groups


def figures_of(case, models):
    """Train on two batches with plain gradient descent. Return projections of the change, and what was reported."""
    learner = {"optimizer": "torch.optim:SGD", "lr": 0.01, "mini_batches": 2, "micro_batch_tokens": 64, **CASES[case]}
    learner |= {"max_grad_norm": 1e6, "teacher": str(models / "teacher") if "teacher" in learner else ""}
    path = models / ("experts" if learner.get("loss") == "rspo" else "policy")
    raw = {
        "run": {"recipe": ""},
        "model": {"path": str(path)},
        "data": {"train": "-", "solution_column": "solution"},
        "sampling": {"max_tokens": MAX_TOKENS},
        "allocation": {"coefficient": "raft" if learner.get("advantage") == "raft" else "rloo"},
        "learner": learner,
    }
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    before = torch.nn.utils.parameters_to_vector(model.parameters()).detach().double()
    trainer, found = Trainer(parse_config(raw, case), model), {}
    for step in range(2):
        result = trainer.train(step, batch(step, "turns" in case), lambda: None)
        stats = result.stats
        found[f"batch {step}"] = [stats.loss, stats.grad_norm, stats.mismatch, stats.entropy, stats.kl]
        found[f"counts {step}"] = [stats.response_tokens, stats.zero_signal_groups, stats.mean_lag, stats.cut_share]
        found[f"ids {step}"] = [sum(ids) for ids in result.fates.values()] + [sum(result.energies.values())]
    change = (torch.nn.utils.parameters_to_vector(model.parameters()).detach().double() - before).numpy()
    return found | {"change": (np.random.default_rng(0).normal(size=(6, change.size)) @ change).tolist()}


@pytest.mark.parametrize("case", CASES)
def test_a_method_moves_the_weights_as_recorded(case, models):
    found, recorded = figures_of(case, models), json.loads(RECORDED.read_text())
    if os.environ.get("GVM_STREAM_RECORD"):
        recorded[case] = found
        lines = (f"{json.dumps(name)}: {json.dumps(figures)}" for name, figures in sorted(recorded.items()))
        RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    assert np.any(found["change"])
    for name, expected in recorded[case].items():
        assert found[name] == pytest.approx(expected, rel=1e-3, abs=1e-4 * np.abs(expected).max()), name
