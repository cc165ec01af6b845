"""How `init` and `train` size and space evaluations."""

import json
import random

import pytest

from gvm_stream.config.file import load_config
from gvm_stream.data.prompts import measured
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.workload import estimate_workload
from tests.support.code_data import prepared
from tests.support.init_command import MODEL


def drafted(*given, sets=(5000,), prompt_tokens=20, group=4, batch=64):
    keys = [f"allocation.rollouts_per_prompt={group}", f"allocation.prompts_per_step={batch // group}", *given]
    draft = Draft("run.toml", [f"model.path={MODEL}", "data.train=rows.jsonl", "sampling.max_tokens=32", *keys])
    work = estimate_workload(draft.config(), prompts=1600, prompt_tokens=prompt_tokens, size=135e6, gpu=False)
    decide_evaluation(draft, work, sets)
    return draft


def chosen(*given, **run):
    return drafted(*given, **run).config().eval


def share(keys, steps, sets=(5000,), batch=64):
    """Return the evaluations' share of all rollouts."""
    during = sum(step % keys.every_steps == 0 for step in range(1, steps)) if keys.every_steps else 0
    rollouts = sum(min(size, keys.prompts) for size in sets) * (
        2 * (keys.samples + keys.greedy) + during * keys.curve_samples
    )
    return rollouts / (rollouts + steps * batch)


def test_evaluations_take_about_a_tenth_of_any_run_that_is_long_enough():
    rng = random.Random(0)
    for _ in range(25):
        steps, batch = int(30 * 50 ** rng.random()), rng.choice([64, 128, 256])
        sets = [rng.randint(600, 5000) for _ in range(rng.randint(1, 3))]
        keys = chosen(f"run.steps={steps}", sets=sets, batch=batch)
        assert 0.07 < share(keys, steps, sets, batch) < 0.13, (steps, batch, sets)


def test_given_keys_hold_and_the_others_exceed_a_tenth_only_at_their_cheapest():
    rng = random.Random(1)
    values = {"prompts": [3, 100, 900], "samples": [1, 2, 8], "every_steps": [0, 1, 30], "curve_samples": [1, 2]}
    for _ in range(50):
        given = {key: rng.choice(choices) for key, choices in values.items() if rng.random() < 0.4}
        steps, sets = int(2000 ** rng.random()), [int(3000 ** rng.random()) for _ in range(rng.randint(1, 3))]
        keys = chosen(f"run.steps={steps}", *(f"eval.{key}={value}" for key, value in given.items()), sets=sets)
        assert {key: getattr(keys, key) for key in given} == given
        if share(keys, steps, sets) > 0.15:
            assert (keys.prompts, keys.samples) == (given.get("prompts", 32), given.get("samples", 1)), (steps, given)
            assert "every_steps" in given or keys.every_steps >= steps / (1 + ("curve_samples" in given))


def test_a_short_run_gets_the_floor_and_an_interval_that_suits_its_extension():
    draft = drafted("run.steps=2")
    assert draft.config().eval.prompts == 32
    assert len(draft.notes) == 1
    assert 0.08 < share(draft.config().eval, 500) < 0.12


def test_a_longer_run_gets_more_prompts_and_more_points():
    short, long = chosen("run.steps=100"), chosen("run.steps=2000")
    assert long.prompts > short.prompts
    assert 2000 / long.every_steps > 100 / short.every_steps >= 4


@pytest.mark.parametrize(
    "budget", ["epochs=3", "max_generated_tokens=153600", "max_seconds=1123", "epochs=3 steps=9000"]
)
def test_another_budget_counts_as_the_batches_that_it_allows(budget):
    draft = drafted(*(f"run.{one}" for one in budget.split()))
    assert draft.config().eval == chosen("run.steps=300")
    assert "an estimated 300 batches" in draft.notes[0]


@pytest.mark.parametrize("key", ["run.target_accuracy=0.9", "eval.curve_samples=2"])
def test_what_needs_an_evaluation_during_training_gets_one(key):
    assert chosen("run.steps=4", key).every_steps == 2
    assert 0.07 < share(chosen(key), 100) < 0.13


def test_long_prompts_of_large_groups_are_evaluated_less_often_on_the_same_sample():
    short, long = chosen(), chosen(prompt_tokens=1000, group=8)
    assert long.prompts == short.prompts
    assert long.every_steps > 2 * short.every_steps


def test_a_small_set_gets_more_samples_and_can_still_be_evaluated_greedily(tmp_path):
    draft = drafted(sets=[30])
    assert draft.config().eval.samples == 4
    (tmp_path / "run.toml").write_text(draft.text())
    assert load_config(tmp_path / "run.toml", ["eval.temperature=0"]).eval_samples() == 1
    assert chosen("eval.temperature=0", sets=[30]).samples == 1


def test_tasks_of_unknown_number_are_taken_to_be_many():
    assert chosen(sets=[]) == chosen()


@pytest.mark.parametrize(
    "given",
    [
        "data.heldout_share=0.7",
        "data.heldout=DIR/1.jsonl",
        "data.heldout=DIR/1.jsonl data.duplicates=keep",
        "data.heldout_sets.a.path=DIR/1.jsonl data.heldout_sets.b.path=DIR/2.jsonl",
    ],
)
def test_the_note_counts_the_prompts_that_the_run_evaluates(tmp_path, given):
    for a, rows in enumerate((200, 150, 10)):
        lines = (json.dumps({"prompt": f"{a}+{b % 120}=", "answer": a + b % 120}) for b in range(rows))
        (tmp_path / f"{a}.jsonl").write_text("\n".join(lines))
    draft = decide(str(MODEL), str(tmp_path / "0.jsonl"), ["run.steps=5", *given.replace("DIR", str(tmp_path)).split()])
    prompts = prepared(draft.config())
    used = measured(prompts, draft.config().eval.prompts)
    assert f"random sample of {len(used)} of the {len(prompts.heldout)} held-out prompts" in draft.text()


def test_a_target_is_tested_as_often_as_a_tenth_allows_however_far_the_end_is():
    assert 0.08 < share(chosen("run.steps=100000", "run.target_accuracy=0.5"), 100_000) < 0.12


def test_a_given_interval_is_named_if_it_makes_evaluations_dear():
    assert "eval.every_steps = 1" in drafted("run.steps=100", "eval.every_steps=1").notes[-1]
