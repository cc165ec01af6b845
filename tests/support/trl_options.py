"""The options of TRL with and without the allocator. test_trl.py runs this file in a process of its own."""

from __future__ import annotations

from functools import wraps
from inspect import signature
from pathlib import Path

import numpy as np
import pytest

from examples.trl_grpo import TASK, questions
from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.dependencies.unmatched import hide_unmatched
from tests.support.host_rewards import SHAPES

hide_unmatched()

import torch  # noqa: E402
import trl  # noqa: E402
from datasets import Dataset  # noqa: E402
from transformers import AutoTokenizer  # noqa: E402

from gvm_stream.integrations.trl import STATE, GRPOTrainer  # noqa: E402

torch.set_num_threads(1)

MODEL = str(TASK / "model")
TOKENIZER = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
ROWS = Dataset.from_list([{**row, "number": i} for i, row in enumerate(questions("train.jsonl")[:4])])
FOUR = {"policy": "neyman", "budget": Rollouts(rollouts=4), "max_rollouts": 8, "shadow_uniform": 0.0}
USUAL = {
    "num_generations": 2,
    "per_device_train_batch_size": 8,
    "max_completion_length": 3,
    "num_train_epochs": 1,
    "shuffle_dataset": False,
    "temperature": 5.0,
    "optim": "sgd",
    "learning_rate": 0.01,
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "save_strategy": "no",
    "logging_steps": 1,
    "disable_tqdm": True,
}


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gc.collect", lambda: 0)  # it takes longer than a run


def graded(completion_ids, **columns):
    return [sum(ids) % 7 / 7 + len(columns) for ids in completion_ids]


def large(completion_ids, **_):
    return [None if i % 8 == 1 else -100.0 * (ids[0] % 3) for i, ids in enumerate(completion_ids)]


def acc(number, **_):
    """Only the first of the rows has responses that differ."""
    return [float(i % 2 if row == 0 else row == 1) for i, row in enumerate(number)]


def mostly_dead(number, completion_ids, **_):
    """The rows are mixed, solved, hopeless and hopeless."""
    return [float(ids[0] % 2 if row == 0 else row == 1) for row, ids in zip(number, completion_ids, strict=True)]


def build(folder="out", kind=GRPOTrainer, rewards=(graded, large), rows=ROWS, own=None, **options):
    args = trl.GRPOConfig(folder, **USUAL | options)
    in_groups = {"allocation": Settings(policy="neyman", budget=Rollouts(rollouts=4), max_rollouts=16)}
    own = (in_groups if kind is GRPOTrainer else {}) | (own or {})
    return kind(MODEL, list(rewards), args, rows, ROWS.select([0]), TOKENIZER, **own)


def assert_same(ours, plain) -> None:
    for mine, theirs in zip(ours.state.log_history, plain.state.log_history, strict=True):
        for key in ("step", "epoch", "learning_rate", "reward", "eval_reward", "grad_norm"):
            assert mine.get(key, -1) == pytest.approx(theirs.get(key, -1), rel=1e-3), key
    assert list(ours._logs["prompt"]) == list(plain._logs["prompt"])
    assert list(ours._logs["advantages"]) == pytest.approx(list(plain._logs["advantages"]), abs=1e-4)
    torch.testing.assert_close(ours.model.state_dict(), plain.model.state_dict(), atol=1e-6, rtol=1e-5)


EPOCHS = {"num_train_epochs": 2, "save_strategy": "epoch"}
TABLE = [
    {},
    {"num_train_epochs": 1.3, "warmup_steps": 0.4},
    {"max_steps": 3, "save_strategy": "steps", "save_steps": 1, "save_total_limit": 2},
    {**EPOCHS, "eval_strategy": "epoch", "logging_strategy": "epoch", "num_generations_eval": 2},
    {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4},
    {"per_device_train_batch_size": 4, "generation_batch_size": 16},
    {"per_device_train_batch_size": 4, "steps_per_generation": 1, "gradient_accumulation_steps": 4},
    {"per_device_train_batch_size": 4, "steps_per_generation": 2, "gradient_accumulation_steps": 3, **EPOCHS},
    {"per_device_train_batch_size": 12, "dataloader_drop_last": True},
    {"num_iterations": 2},
    {"dataloader_num_workers": 1},
    {"remove_unused_columns": True},
    {"reward_weights": [2.0, -0.01]},
    {"scale_rewards": "batch"},
    {"scale_rewards": False, "loss_type": "dr_grpo"},
    {"multi_objective_aggregation": "normalize_then_sum", "reward_weights": [1.0, 0.3]},
    {"rewards": [large]},
    {"rewards": [large], "multi_objective_aggregation": "normalize_then_sum"},
    {"rewards": [lambda number, **_: [i % 2 if row else None for i, row in enumerate(number)]], "max_steps": 14},
    {"mask_truncated_completions": True, "max_completion_length": 16},
    {"beta": 0.1, "loss_type": "grpo", "top_entropy_quantile": 0.5, "off_policy_mask_threshold": 0.1},
    {**EPOCHS, "resume": 2},
    {"num_train_epochs": 2, "save_strategy": "steps", "save_steps": 1, "resume": 1},
]


@pytest.mark.parametrize("options", TABLE, ids="-".join)
def test_two_groups_for_every_prompt_train_like_plain_trl_with_groups_of_twice_the_size(options) -> None:
    options = dict(options)
    resume, trained = options.pop("resume", None), []
    ours = {"own": {"allocation": Settings(**FOUR | {"policy": "uniform"})}}
    for folder, given in (("ours", ours), ("plain", {"kind": trl.GRPOTrainer, "num_generations": 4})):
        if resume:
            build(folder, **given, **options).train()
        trained.append(build(folder, **given, **options))
        trained[-1].train(resume and f"{folder}/checkpoint-{resume}")
    assert_same(*trained)
    assert any(entry.get("grad_norm") for entry in trained[0].state.log_history)
    assert {path.name for path in Path("ours").iterdir()} == {path.name for path in Path("plain").iterdir()}


def test_the_default_continues_from_a_checkpoint_of_another_policy() -> None:
    build(**EPOCHS).train()
    resumed = build(max_steps=4, own={"allocation": None})
    resumed.train("out/checkpoint-2")
    assert resumed._groups.allocator.committed_steps > 2


def test_a_resumed_run_allocates_like_one_that_went_on() -> None:
    options = {**EPOCHS, "rewards": [acc], "shuffle_dataset": True}
    whole = build(**options)
    whole.train()
    resumed = build(**options)
    resumed.train("out/checkpoint-2")
    assert_same(resumed, whole)
    more = [*ROWS, *(row | {"prompt": row["prompt"] * 2} for row in ROWS)]
    with pytest.warns(UserWarning, match="train_dataset has 4 of 8 rows that the checkpoint's had not"):
        build(**options, rows=Dataset.from_list(more)).train("out/checkpoint-2")
    state = Path("out/checkpoint-2", STATE)
    state.write_bytes(state.read_bytes()[:50])
    with pytest.raises(ValueError, match="is damaged"):
        build(**options).train("out/checkpoint-2")
    state.unlink()
    with pytest.warns(UserWarning, match="the allocator starts over"):
        build(**options).train("out/checkpoint-2")


ADAPTIVE = {"own": {"allocation": "adaptive"}, "rewards": [mostly_dead], "num_generations": 4}


@pytest.mark.parametrize("options", [one for one in TABLE if "resume" not in one], ids="-".join)
def test_the_adaptive_rule_keeps_the_steps_epochs_and_batches_of_any_configuration(options) -> None:
    options = {"num_generations": 4, "rewards": [graded, large]} | options
    ours, plain = build("ours", **ADAPTIVE | options), build("plain", trl.GRPOTrainer, **options)
    for trainer in (ours, plain):
        trainer.train()
    for mine, theirs in zip(ours.state.log_history, plain.state.log_history, strict=True):
        assert [mine.get(key) for key in ("step", "epoch")] == [theirs.get(key) for key in ("step", "epoch")]
        assert ("allocation/rollouts/mean" in mine) == ("reward" in theirs)
        assert np.isfinite(mine.get("grad_norm", 0))
    assert len(ours._logs["prompt"]) == len(plain._logs["prompt"])


@pytest.mark.parametrize(("scale_rewards", "shuffle"), [("group", True), ("none", True), ("group", False)])
def test_one_argument_moves_the_rollouts_to_the_rows_with_mixed_outcomes_and_resumes(scale_rewards, shuffle) -> None:
    sampled_rows = []

    def recorded(number, completion_ids, **_):
        sampled_rows.extend(number)
        return mostly_dead(number, completion_ids)

    options = ADAPTIVE | {"rows": ROWS.repeat(4), "per_device_train_batch_size": 12, "scale_rewards": scale_rewards}
    options |= {"max_steps": 40, "save_strategy": "steps", "save_steps": 37, "learning_rate": 1e-6}
    options |= {"shuffle_dataset": shuffle, "rewards": [recorded]}
    (whole := build(**options)).train()
    logs = whole.state.log_history[-11:-1]
    dead = [sum(entry[f"allocation/token_share/{state}"] for state in ("solved", "hopeless")) for entry in logs]
    assert np.mean(dead) < (0.5 if shuffle else 0.6)  # three quarters without the argument
    assert np.mean(np.equal(sampled_rows, 0)) > 0.75  # a quarter without the argument
    known = logs[-1]["allocation/prompts/solved"] + logs[-1]["allocation/prompts/hopeless"]
    assert known >= 4  # the other dead rows are sampled too seldom to be known as such
    assert 0 < np.abs(whole._logs["advantages"]).max() < 20
    (resumed := build(**options)).train("out/checkpoint-37")
    assert_same(resumed, whole)


@pytest.mark.parametrize(("keys", "unit"), [({}, 1), ({"min_rollouts": 4}, 4)])
def test_a_vllm_server_gets_every_prompt_that_differs(keys, unit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """TRL sends it every n-th prompt."""
    generate, repeats = trl.GRPOTrainer._generate_single_turn, []

    @wraps(generate)
    def checked(self, prompt_ids, *more):
        n = signature(generate).bind(self, prompt_ids, *more).arguments.get("num_generations", self.num_generations)
        assert [ids for ids in prompt_ids[::n] for _ in range(n)] == prompt_ids
        repeats.append(n)
        return generate(self, prompt_ids, *more)

    monkeypatch.setattr(trl.GRPOTrainer, "_generate_single_turn", checked)
    build(**ADAPTIVE | {"own": {"allocation": Settings(policy="adaptive", **keys)}}, max_steps=4).train()
    assert repeats == [unit] * 4


RAFT = {"allocation": Settings(coefficient="raft", **FOUR)}


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"rows": ROWS.to_iterable_dataset(), "max_steps": 1}, "train_dataset"),
        ({"rows": None}, "train_dataset"),
        ({"per_device_train_batch_size": 32}, "train_dataset has 4 rows, expected at least the 8 prompts"),
        ({"per_device_train_batch_size": 6}, "generation_batch_size"),
        ({"own": RAFT, "scale_rewards": "batch"}, "scale_rewards"),
        ({"own": RAFT, "multi_objective_aggregation": "normalize_then_sum"}, "multi_objective_aggregation"),
        ({"own": {"allocation": Settings(steps=1, **FOUR)}}, "allocation.steps"),
        ({"own": {"allocation": Settings(**FOUR | {"policy": "cochran"})}}, "how many prompts share a step"),
        ({"own": {"allocation": "adaptiv"}}, "allocation = 'adaptiv', expected"),
        ({"own": {"success": "grade"}}, "success = 'grade' must name exactly one part of the reward: graded, large"),
    ],
)
def test_what_cannot_work_is_refused_by_name(options, named: str) -> None:
    with pytest.raises(ValueError, match=named):
        build(**options)


def test_args_may_be_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.training_args.is_torch_bf16_gpu_available", lambda: True)  # TRL's default
    made = GRPOTrainer(MODEL, graded, train_dataset=ROWS.repeat(2), processing_class=TOKENIZER)
    assert (made.args.output_dir, made.args.num_generations, made.args.generation_batch_size) == ("model-GRPO", 8, 64)
    assert made._settings.policy == "adaptive"


def shaped(wrong: float, right: float):
    """Return reward functions with this sum."""

    def rest(**columns):
        return [right - 1 if won else wrong for won in acc(**columns)]

    return [rest, acc]


def guesses(recwarn) -> int:
    return sum("set success or allocation.success_threshold" in str(warning.message) for warning in recwarn)


@pytest.mark.parametrize("coefficient", ["rloo", "reinforce"])
@pytest.mark.parametrize("shape", SHAPES)
def test_shaped_rewards_are_allocated_and_trained_on_by_their_meaning(shape: str, coefficient: str, recwarn) -> None:
    wrong, right, part, threshold = SHAPES[shape]
    own = {"allocation": Settings(coefficient=coefficient, success_threshold=threshold, **FOUR), "success": part}
    steps = 6 if coefficient == "rloo" else 1
    made = build(rewards=shaped(wrong, right), own=own, per_device_train_batch_size=16, max_steps=steps)
    made.train()
    advantages, won = np.array(made._logs["advantages"]), np.array(made._logs["rewards"]["acc"])
    if coefficient == "rloo":
        first = np.array([ROWS[0]["prompt"][0]["content"] in str(prompt) for prompt in made._logs["prompt"]])
        assert first.sum() > 4
        assert np.sign(advantages).tolist() == (first * (2 * won - 1)).tolist()
    else:
        assert np.sign(advantages).tolist() == won.tolist()
    assert not guesses(recwarn)


def test_a_guess_at_success_is_warned_of_once(recwarn) -> None:
    build().train()
    assert guesses(recwarn) == 1
