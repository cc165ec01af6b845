from __future__ import annotations

from pathlib import Path

import pytest

from gvm_stream.config.file import load_config, parse_config
from gvm_stream.config.overrides import apply_override
from gvm_stream.config.rules.unused import unused_keys
from tests.support import ROOT
from tests.support.command_line import gvm


def warnings(*overrides: str) -> list[str]:
    raw = {"model": {"path": "m"}, "data": {} if "environment.id=e" in overrides else {"train": "t"}}
    raw["run"] = {"recipe": ""}
    for override in overrides:
        apply_override(raw, override)
    return list(unused_keys(parse_config(raw, "a.toml")))


@pytest.mark.parametrize(
    ("setting", "without_effect", "with_effect"),
    [
        ("environment.size=5", "", "environment.id=e"),
        ("data.prompt_column=q", "environment.id=e", ""),
        ("data.reasoning_gym.size=5", "", "data.source=reasoning_gym data.reasoning_gym.task=t data.train="),
        ("data.name=main", "", "data.source=hub"),
        ("data.train_split=all", "", 'data.train= data.train_sets.a={path="t",source="hub"}'),
        ("data.heldout_split=dev", "data.source=hub", "data.source=hub data.heldout=t"),
        ("data.heldout_share=0.5", "data.heldout=h", ""),
        ("data.system=Think", "data.format=raw", ""),
        ("data.solution_column=s", "", "data.solution_starts=5"),
        ("verifier.workers=4", "environment.id=e", ""),
        ("verifier.overlong.mode=penalty", "environment.id=e", ""),
        ("verifier.numeric.tolerance=0.1", "verifier.kind=gsm8k", "verifier.weights.numeric=1"),
        ("verifier.math.first_box=true", "", "verifier.kind=choice"),
        ("verifier.math.unit_optional=false", "verifier.kind=numeric", "verifier.kind=math"),
        ("verifier.patterns.answer=a", "", "data.verifier_column=v"),
        ("verifier.code.cpu_s=1", "", 'data.heldout_sets.a={path="h",verifier="code"}'),
        ("verifier.http.url=http://localhost", "", "verifier.kind=http"),
        ("verifier.function=a:b", "", "verifier.kind=python"),
        ("verifier.answer_marker=A:", "verifier.kind=python verifier.function=a:b", ""),
        ("verifier.kind=math", "verifier.weights.exact=1", "verifier.weights.math=1"),
        ("verifier.overlong.penalty=2", "", "verifier.overlong.mode=penalty"),
        ("allocation.price=0.1", "", "allocation.budget=price"),
        ("allocation.tokens_per_prompt=9", "allocation.budget=variance", "allocation.budget=tokens"),
        ("allocation.relative_variance=2", "", "allocation.budget=variance"),
        ("allocation.budget=variance", "allocation.policy=knapsack", ""),
        ("allocation.objective_power=0.3", "", "allocation.objective=power"),
        ("allocation.dead_below=0.1", "", "allocation.retire_alpha=0.1"),
        ("allocation.keep=32", "", "allocation.max_rollouts=64"),
        ("allocation.shadow_uniform=0.2", "run.recipe=grpo", ""),
        ("allocation.rollouts_per_prompt=16", "run.recipe=reinforce_ada", "run.recipe=grpo"),
        ("allocation.prompt_token_cost=1", "", "allocation.policy=cochran"),
        ("allocation.rounds_ahead=1", "", "allocation.design=sequential"),
        ("allocation.rounds_ahead=1", "allocation.policy=reinforce_ada_est", "run.recipe=reinforce_ada"),
        ("allocation.design=sequential", "allocation.rollouts_per_prompt=4", "run.recipe=recommended-4"),
        ("learner.muon_lr=0.1", "", "learner.optimizer=muon"),
        ("learner.lr=0.1", "learner.optimizer=muon learner.lora_rank=4", "learner.optimizer=muon"),
        ("learner.betas=[0.1,0.2]", "learner.optimizer=torch.optim:SGD", ""),
        ("learner.lora_alpha=8", "", "learner.lora_rank=4"),
        ("learner.bema_correction=0.5", "", "learner.bema=0.5"),
        ("learner.delta_l_power=0.75", "", "learner.aggregate=delta_l"),
        ("learner.kl_estimator=k1", "", "run.recipe=grpo"),
        ("learner.teacher_top_k=4", "", "run.recipe=distill learner.teacher=t"),
        ("learner.advantage=grpo", "learner.loss=distill_top_k learner.teacher=t", ""),
        ("learner.loss_options.high=3", "", "learner.loss_options.weights=mask"),
        ("learner.loss_options.cap=3", "learner.loss_options.weights=none", ""),
        ("eval.curve_samples=2", "eval.every_steps=0", ""),
        ("producer.weights_cache=cache", "", "stream.weights_address=tcp://127.0.0.1:5999"),
        ("metrics.host=localhost", "metrics.port=0", ""),
        ("stream.allow_plaintext=true", "stream.keys=k", ""),
    ],
)
def test_a_key_is_warned_of_only_where_it_has_no_effect(setting: str, without_effect: str, with_effect: str) -> None:
    (sentence,) = warnings(setting, *without_effect.split())
    assert sentence.startswith(f"{setting.partition('=')[0]} = ")
    assert not warnings(setting, *with_effect.split())


@pytest.mark.parametrize("path", sorted(ROOT.glob("examples/*.toml")), ids=lambda path: path.name)
def test_every_key_of_an_example_has_an_effect(path: Path) -> None:
    assert not list(unused_keys(load_config(path)))


def test_the_command_gives_key_value_and_reason_and_continues() -> None:
    done = gvm("config", ROOT / "examples" / "arithmetic.toml", "--allocation.price=0.5")
    assert done.returncode == 0
    assert 'allocation.price = 0.5 has no effect with allocation.budget = "rollouts"; it is for "price"' in done.stderr
