"""What scripts do with rows, with and without the allocator. test_trl.py runs this file in a process of its own."""

from __future__ import annotations

import gzip
import random
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.allocator.estimates.table import Estimates
from tests.support import ROOT
from tests.support.effort import effort
from tests.support.trl_options import STATE, Dataset, GRPOTrainer, _quick, build, questions, torch, trl  # noqa: F401

# isort: split
from PIL import Image
from torch.utils.data import DataLoader

from gvm_stream.integrations.row_ids import row_id, row_ids
from gvm_stream.integrations.trl_norms import norms_before_loss

NUMBERED = [{**row, "number": i, "note": ""} for i, row in enumerate(questions("train.jsonl")[:200])]
ADAPTIVE = {"allocation": "adaptive"}


class Noted:
    """A reward that notes the rows of each batch. One row in five has mixed outcomes."""

    __name__ = "noted"

    def __init__(self, rate=lambda number: (0, 1, 0, 1, 0.5)[number % 5]):
        self.batches, self.rate, self._chance = [], rate, random.Random(0)

    def __call__(self, number, note, **_):
        self.batches.append([*zip(number, note, strict=True)])
        return [float(self._chance.random() < self.rate(row)) for row in number]

    def sizes(self):
        return [size for batch in self.batches for size in Counter(batch).values()]

    def mixed_share(self):
        return np.mean([number % 5 == 4 for batch in self.batches for number, _ in batch])


def trainer(reward, rows=NUMBERED, own=ADAPTIVE, **options):
    usual = {"num_generations": 4, "per_device_train_batch_size": 16, "max_completion_length": 1}
    usual |= {"shuffle_dataset": True, "logging_strategy": "no"}
    return build(rewards=[reward], rows=Dataset.from_list(rows), own=own, **usual | options)


# --- generated scripts ---


def indices(self, order):
    """Return them as TRL's sampler repeats them."""
    n, repeats = self.num_generations, self.args.steps_per_generation * self.num_iterations
    size = self.args.generation_batch_size // n
    chunks = (order[first : first + size] for first in range(0, len(order) - size + 1, size))
    return [index for chunk in chunks for _ in range(repeats) for index in chunk for _ in range(n)]


def noted(rows, text):
    return [{**row, "note": row["note"] + text} for row in rows]


class EvenRowsBackwards:
    def _get_train_sampler(self, dataset=None):
        return indices(self, [*range(len(self.train_dataset))][::-2])


class WithReplacement:
    def _get_train_sampler(self, dataset=None):
        size = len(self.train_dataset)
        return indices(self, random.Random(0).choices(range(size), [1 / (1 + i) for i in range(size)], k=size))


class FilteredSampler:
    def _get_train_sampler(self, dataset=None):
        return indices(self, [i for i in dict.fromkeys(super()._get_train_sampler(dataset)) if i % 3])


class OwnLoader:
    def get_train_dataloader(self):
        rows = noted(self.train_dataset, "loader")
        size = self.args.generation_batch_size
        return DataLoader(rows, size, sampler=indices(self, [*range(len(rows))]), collate_fn=list)


class EditedInputs:
    def _generate_and_score_completions(self, inputs):
        return super()._generate_and_score_completions(noted(inputs, f"step {self.state.global_step}"))


class OtherInputs:
    def _prepare_inputs(self, inputs):
        return super()._prepare_inputs([self.train_dataset[-1 - row["number"] % 7] for row in inputs])


class Watching:
    def _generate_and_score_completions(self, inputs):
        return super()._generate_and_score_completions([dict(row) for row in inputs])


def run_script(seed, base, own):
    """Return the rows of each batch of each stage, and whether the script does no more than shuffle its rows."""
    chance = random.Random(seed)
    loaders = [(), (), (EvenRowsBackwards,), (WithReplacement,), (FilteredSampler,), (OwnLoader,)]
    mixins = loaders[seed % 6] + chance.choice([(), (), (Watching,), (EditedInputs,), (OtherInputs,)])
    shuffle, collator, transform = (chance.random() < share for share in (0.6, 0.2, 0.3))
    shapes = [{}, {"num_iterations": 2}, {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 2}]
    options = {"kind": type("Script", (*mixins, base), {}), "shuffle_dataset": shuffle, **chance.choice(shapes)}
    stages, reward = [], Noted()
    made = trainer(reward, NUMBERED[:60], own, max_steps=8, seed=seed, **options)
    if collator:
        made.data_collator = lambda rows: noted(rows, "collator")
    for stage in range(chance.choice((1, 2))):
        if stage:
            made.train_dataset = Dataset.from_list(chance.sample(NUMBERED[50:], 40))
        if transform:
            made.train_dataset.set_transform(lambda rows: {**rows, "note": ["transform"] * len(rows["note"])})
        made.train()
        stages.append((reward.batches, {(row["number"], row["note"]) for row in made.train_dataset}))
        reward.batches = []
    return stages, shuffle and not collator and set(mixins) <= {Watching}


@pytest.mark.parametrize("seed", range(effort(18, 300)))
def test_a_generated_script_trains_on_the_rows_that_plain_trl_trains_on(seed) -> None:
    plain, only_shuffles = run_script(seed, trl.GRPOTrainer, {})
    adaptive, _ = run_script(seed, GRPOTrainer, ADAPTIVE)
    for (theirs, dataset), (ours, _) in zip(plain, adaptive, strict=True):
        assert [len(batch) for batch in ours] == [len(batch) for batch in theirs]
        for step, batch in enumerate(ours):
            delivered = {row for earlier in theirs[max(step - 1, 0) : step + 1] for row in earlier}  # 8 rows
            assert set(batch) <= (dataset if only_shuffles else delivered)
        if only_shuffles:
            assert len({row for batch in ours for row in batch}) > 4 * len(ours) / 2
    if not only_shuffles:
        uniform = Settings(policy="uniform", budget=Rollouts(rollouts=4), min_rollouts=4, max_rollouts=4)
        assert run_script(seed, GRPOTrainer, {"allocation": uniform})[0] == plain


def test_a_subclass_that_only_looks_at_its_inputs_changes_no_allocation() -> None:
    trainer(usual := Noted(), max_steps=4).train()
    trainer(watched := Noted(), kind=type("Script", (Watching, GRPOTrainer), {}), max_steps=4).train()
    assert watched.batches == usual.batches


def test_a_subclass_that_counts_on_groups_gets_them_whole_and_finds_their_rows() -> None:
    class Centred(GRPOTrainer):
        def _calculate_rewards(self, *args):
            rewards = super()._calculate_rewards(*args).view(-1, self.num_generations)
            return (rewards - rewards.mean(1, keepdim=True)).view(-1, 1)

        def _generate_and_score_completions(self, inputs):
            output = super()._generate_and_score_completions(inputs)
            assert [(row["number"], row["note"]) for row in inputs] == reward.batches[-1]
            return output

    (made := trainer(reward := Noted(lambda number: 0.5), kind=Centred, max_steps=4)).train()
    assert {size % 4 for size in reward.sizes()} == {0}
    assert any(made._logs["advantages"])


def test_a_subclass_that_bypasses_the_allocator_or_is_overruled_by_it_is_named() -> None:
    copied = {"_generate_and_score_completions": trl.GRPOTrainer._generate_and_score_completions}
    with pytest.raises(ValueError, match="Copy has made a batch without the allocator"):
        trainer(Noted(), kind=type("Copy", (GRPOTrainer,), copied)).train()
    with pytest.warns(UserWarning, match="put Own first among the bases of Both"):
        trainer(Noted(), kind=type("Both", (GRPOTrainer, type("Own", (trl.GRPOTrainer,), copied)), {}))


def test_sorted_rows_are_trained_on_in_their_order_and_still_selected() -> None:
    with pytest.warns(UserWarning, match="shuffle_dataset = False, so .* the last 16 rows"):
        trainer(reward := Noted(), NUMBERED[:160], shuffle_dataset=False).train()
    assert len(reward.batches) == 40
    for step, batch in enumerate(reward.batches, 1):
        assert all(4 * step - 16 <= number < 4 * step for number, _ in batch)
    assert reward.mixed_share() > 0.25


def test_copies_of_a_row_share_their_estimate() -> None:
    trainer(reward := Noted(), NUMBERED[:60] * 30, max_steps=25).train()
    late = [number % 5 == 4 for batch in reward.batches[-8:] for number, _ in batch]
    assert np.mean(late) > 0.6


def test_a_row_that_makes_up_half_of_the_data_gets_half_of_the_rollouts() -> None:
    own = {"allocation": Settings(policy="adaptive", options={"curriculum": 0})}
    trainer(reward := Noted(lambda _: 0.5), NUMBERED[:60] + NUMBERED[:1] * 60, own=own, max_steps=25).train()
    assert 0.35 < np.mean([number == 0 for batch in reward.batches for number, _ in batch]) < 0.6


def test_a_loader_with_other_batches_is_refused() -> None:
    made = trainer(reward := Noted())
    made.get_train_dataloader = lambda: DataLoader(NUMBERED, 12, collate_fn=list)
    with pytest.raises(ValueError, match="has delivered 12 rows, expected the generation_batch_size = 16"):
        made.train()
    made.get_train_dataloader = lambda: DataLoader(NUMBERED, 16, collate_fn=list)
    made.train()
    assert [len(batch) for batch in reward.batches] == [16] * 13  # the last one is filled up
    made = trainer(Noted(), own={"allocation": Settings(policy="neyman")})
    made.get_train_dataloader = lambda: DataLoader(NUMBERED, 16, collate_fn=list)
    with pytest.raises(ValueError, match="has delivered 16 groups of equal rows in a batch, expected 2 groups of 8"):
        made.train()


def test_after_an_error_the_script_can_go_on_with_other_rows() -> None:
    made = trainer(reward := Noted(lambda number: 50 / (number // 100)), NUMBERED[:100], max_steps=2)
    with pytest.raises(ZeroDivisionError):
        made.train()
    made.train_dataset = Dataset.from_list(NUMBERED[100:])
    made.train()
    assert min(number for batch in reward.batches[1:] for number, _ in batch) >= 100


def test_label_columns_outlast_the_removal_of_unused_columns() -> None:
    options = {"own": {**ADAPTIVE, "label_columns": ["answer"]}, "max_steps": 1, "remove_unused_columns": True}
    trainer(lambda prompts, **_: [0.0] * len(prompts), **options).train()
    with pytest.raises(ValueError, match="label_columns has 'level', expected a column of train_dataset"):
        trainer(Noted(), own={**ADAPTIVE, "label_columns": ["level"]})


# --- resuming ---


def test_a_resume_finds_its_rows_in_another_order_and_among_others() -> None:
    rows = NUMBERED[:60]
    trainer(Noted(), rows, max_steps=40, save_strategy="steps", save_steps=40).train()
    other = random.Random(1).sample([dict(reversed(row.items())) for row in rows[5:]], 55)
    for now in (other, other + NUMBERED[100:103]):
        trainer(reward := Noted(), now, max_steps=46).train(resume_from_checkpoint=True)
        assert reward.mixed_share() > 0.6
        assert {number for batch in reward.batches for number, _ in batch} <= {row["number"] for row in now}


def test_a_checkpoint_that_knows_rows_by_position_resumes() -> None:
    """The file is from 0a835b18, after the 40 steps of the test above."""
    trainer(Noted(), NUMBERED[:60], max_steps=1, save_strategy="steps", save_steps=1).train()
    stored = gzip.decompress((ROOT / "tests/integrations/trl_state_0a835b18.msgpack.gz").read_bytes())
    Path("out/checkpoint-1", STATE).write_bytes(stored)
    with pytest.raises(ValueError, match=f"train_dataset has 61 rows, expected the 60 of .* delete its file {STATE}"):
        trainer(Noted(), NUMBERED[:61], max_steps=7).train(resume_from_checkpoint=True)
    with pytest.warns(UserWarning, match="knows the rows of train_dataset by their positions only"):
        trainer(reward := Noted(), NUMBERED[:60], max_steps=7).train(resume_from_checkpoint=True)
    assert reward.mixed_share() > 0.6


def test_rows_are_known_by_all_their_values() -> None:
    red, blue = (Image.new("RGB", (4, 4), colour) for colour in ("red", "blue"))
    rows = [{"prompt": "p", "image": image} for image in (red, blue, red)]
    for ids in (row_ids(rows), row_ids(Dataset.from_list(rows))):
        assert (len(set(ids)), ids[2]) == (2, ids[0])
    odd = [{"a": {1: 2}}, {"a": {1: 3}}, {"a": "\ud800"}, {"a": 2**80}, {"a": np.ones(2)}, {"a": torch.zeros(2)}]
    assert len({*map(row_id, odd)}) == len(odd)
    assert row_ids(Dataset.from_list(NUMBERED).shuffle(seed=0).sort("number")) == row_ids(NUMBERED)


# --- settings ---


@pytest.mark.parametrize("size", [4, 8, 16])
def test_a_given_mean_group_size_is_kept(size) -> None:
    own = {"allocation": Settings(policy="adaptive", budget=Rollouts(rollouts=size))}
    trainer(reward := Noted(), own=own, num_generations=8, per_device_train_batch_size=64, max_steps=5).train()
    assert np.mean(reward.sizes()) == pytest.approx(size, rel=0.1)


@pytest.mark.parametrize(("n", "policy"), [(12, "adaptive"), (16, "adaptive"), (48, "adaptive"), (12, "elimination")])
def test_large_groups_stay_whole(n, policy) -> None:
    own = {"allocation": Settings(policy=policy, min_rollouts=n)}
    trainer(reward := Noted(), own=own, num_generations=n, per_device_train_batch_size=96, max_steps=3).train()
    assert {len([*run]) % n for batch in reward.batches for _, run in groupby(batch)} == {0}


@pytest.mark.parametrize("policy", ["neyman", "uniform", "elimination"])
def test_the_defaults_of_another_policy_follow_the_group_size(policy) -> None:
    own = {"allocation": Settings(policy=policy)}
    trainer(reward := Noted(), own=own, num_generations=6, per_device_train_batch_size=48, max_steps=2).train()
    assert np.mean(reward.sizes()) == 12


@pytest.mark.parametrize(("n", "largest"), [(8, 3), (64, 32)])
def test_a_given_largest_group_size_is_kept(n, largest) -> None:
    own = {"allocation": Settings(policy="adaptive", max_rollouts=largest)}
    trainer(reward := Noted(), own=own, num_generations=n, per_device_train_batch_size=64, max_steps=3).train()
    assert max(reward.sizes()) <= largest


@pytest.mark.parametrize(
    "given", [{"prompts_per_step": 32}, {"prompts_per_step": 5}, {"max_lag": 3}, {"max_attempts": 2}], ids=str
)
def test_a_setting_that_trl_decides_is_refused(given, recwarn) -> None:
    trainer(Noted())
    assert not [warning for warning in recwarn if "has no effect" in str(warning.message)]
    with pytest.raises(ValueError, match="allocation.{} = {} has no effect".format(*given, *given.values())):
        trainer(Noted(), own={"allocation": Settings(policy="adaptive", **given)})


# --- rewards and norms ---


@pytest.mark.parametrize("constant", [0.0, 1.0, 0.3, None])
def test_a_reward_that_has_died_gives_no_gradient(constant, caplog) -> None:
    alive = Noted(lambda number: 0.6)

    def dying(trainer_state, **columns):
        return alive(**columns) if trainer_state.global_step < 12 else [constant] * 16

    (made := trainer(dying, NUMBERED[:20], max_steps=18, logging_strategy="steps")).train()
    trained = [entry["grad_norm"] > 0 for entry in made.state.log_history[:-1]]
    assert trained == [True] * 12 + [False] * 6
    assert caplog.text.count("the reward may have stopped working") == (constant in (0.0, 0.3))


def test_an_infinite_reward_is_refused_with_its_function() -> None:
    with pytest.raises(ValueError, match="the reward function <lambda> has returned an infinity"):
        trainer(lambda number, **_: [-np.inf] * len(number)).train()


def test_beside_a_dead_reward_the_others_count_within_their_groups() -> None:
    def right(trainer_state, number, **_):
        return [float(i % 2 and trainer_state.global_step < 8) for i in range(len(number))]

    def short(number, **_):
        return [0.1 * (i % 3) for i in range(len(number))]

    options = {"rows": Dataset.from_list(NUMBERED[:20]), "per_device_train_batch_size": 16, "num_generations": 4}
    (made := build(rewards=[right, short], own={**ADAPTIVE, "success": "right"}, max_steps=9, **options)).train()
    sums = Counter()
    for prompt, advantage in zip(made._logs["prompt"], made._logs["advantages"], strict=True):
        sums[str(prompt)] += advantage
    assert any(made._logs["advantages"])
    assert [*sums.values()] == pytest.approx([0] * len(sums))


def test_rewards_that_a_subclass_changes_are_trained_on() -> None:
    class Inverted(GRPOTrainer):
        def _calculate_rewards(self, *args):
            return 1 - super()._calculate_rewards(*args)

    (made := trainer(Noted(lambda number: 0.5), kind=Inverted, max_steps=1)).train()
    assert np.corrcoef(made._logs["advantages"], made._logs["rewards"]["noted"])[0, 1] > 0.5


def sampled(prompts, trainer):
    """A rollout function, with log-probs like those of vLLM."""
    texts = [f"<|user|>{prompt[0]['content']}<|assistant|>" for prompt in prompts]
    ids = [[5 + i % 3] * (1 + i % 4) for i in range(len(prompts))]
    logprobs = [[-0.5] * len(completion) for completion in ids]
    return {"prompt_ids": trainer.processing_class(texts)["input_ids"], "completion_ids": ids, "logprobs": logprobs}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 4},
        {"per_device_train_batch_size": 4, "steps_per_generation": 4},
        {"num_iterations": 2, "beta": 0.1},
        {"own": {**ADAPTIVE, "rollout_func": sampled}},
    ],
    ids=["loss", "loss in parts", "old policy", "iterations", "sampler"],
)
def test_the_allocator_gets_the_gradient_norm_of_each_rollout(options, monkeypatch: pytest.MonkeyPatch) -> None:
    expected, found, observe = {}, {}, Estimates.observe_grad_sq_norms

    @torch.no_grad()
    def reward(number, prompts, completion_ids, **_):
        for row, prompt, ids in zip(number, prompts, completion_ids, strict=True):
            before = made.processing_class(f"<|user|>{prompt[0]['content']}<|assistant|>")["input_ids"]
            logits = made.model(torch.tensor([before + ids])).logits[0, len(before) - 1 : -1]
            probs = (logits / made.temperature).softmax(-1)[range(len(ids)), ids]
            probs = np.exp([-0.5] * len(ids)) if made.rollout_func else probs.numpy()
            expected.setdefault(row, []).extend([len(ids), np.square(1 - probs).sum()])
        return [float(i % 2) for i in range(len(number))]

    def noting(self, prompt, group):
        found.setdefault(prompt, []).extend(value for _, *values in group for value in values)
        observe(self, prompt, group)

    monkeypatch.setattr(Estimates, "observe_grad_sq_norms", noting)
    made = trainer(reward, max_steps=4, max_completion_length=24, temperature=1.5, **options)
    made.train()
    assert found == {row: pytest.approx(values, abs=1e-3) for row, values in expected.items()}
    assert len({round(norm, 2) for values in found.values() for norm in values[1::2]}) > 3


def test_log_probs_that_unsloth_has_shifted_are_read_at_their_tokens() -> None:
    batch = {"prompt_mask": torch.tensor([[1, 1, 1], [0, 0, 1]]), "completion_mask": torch.tensor([[1, 1], [1, 0]])}
    batch["old_per_token_logps"] = torch.tensor([[0.9, 0.9, 0.5, 0.25], [0.75, 0.9, 0.9, 0.9]]).log()
    assert norms_before_loss(batch) == pytest.approx([0.5**2 + 0.75**2, 0.25**2])


# --- releases that do not fit ---


@pytest.mark.parametrize("hook", ["_generate_and_score_completions", "_calculate_rewards"])
def test_a_release_without_a_hook_is_refused_at_construction(hook, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(trl.GRPOTrainer, hook)
    with pytest.raises(ImportError, match=rf"^the GRPOTrainer of trl \S+ does not call {hook}, .* from 1.9 to"):
        trainer(Noted())


def test_a_release_with_other_arguments_trains_or_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    score = trl.GRPOTrainer._calculate_rewards
    monkeypatch.setattr(trl.GRPOTrainer, "_calculate_rewards", lambda self, a, b, c, d, e=0: score(self, a, b, c, d))
    trainer(Noted(), max_steps=1).train()
    monkeypatch.setattr(trl.GRPOTrainer, "_generate_and_score_completions", lambda self, mode, inputs: None)
    with pytest.raises(ImportError, match="does not pass inputs to _generate_and_score_completions"):
        trainer(Noted())


def test_processes_that_share_their_rows_are_refused() -> None:
    args = trl.GRPOConfig("out", use_cpu=True, bf16=False)
    args.parallelism_config = SimpleNamespace(tp_size=2)
    with pytest.raises(ValueError, match=r"parallelism_config\.tp_size = 2, expected 1"):
        GRPOTrainer("no model", Noted(), args, Dataset.from_list(NUMBERED), **ADAPTIVE)


def test_only_the_asynchronous_trainer_needs_a_release_that_has_it() -> None:
    if hasattr(trl, "AsyncGRPOTrainer"):
        assert sys.modules[GRPOTrainer.__module__].AsyncGRPOTrainer.__base__ is trl.AsyncGRPOTrainer
    else:
        with pytest.raises(ImportError, match=r"is too old for AsyncGRPOTrainer, which needs 1\.20 or newer"):
            from gvm_stream.integrations.trl import AsyncGRPOTrainer  # noqa: F401
