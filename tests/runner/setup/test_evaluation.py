"""How `init` and `train` size and space evaluations."""

import json
import random

import pytest
from msgspec.structs import replace

from gvm_stream.config.file import load_config
from gvm_stream.config.wording import Detail
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.workload import estimate_workload
from gvm_stream.stream.report.heldout_scores import paired_change
from gvm_stream.tasks.data.prompts import measured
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


def test_the_ends_get_their_prompts_before_a_curve_gets_any_and_all_stay_near_a_quarter():
    rng = random.Random(0)
    for _ in range(40):
        steps, batch = int(30 * 50 ** rng.random()), rng.choice([64, 128, 256])
        sets = [int(100 * 50 ** rng.random()) for _ in range(rng.randint(1, 3))]
        keys = chosen(f"run.steps={steps}", sets=sets, batch=batch)
        assert share(keys, steps, sets, batch) < 0.3, (steps, batch, sets)
        if sum(min(size, keys.prompts) for size in sets) < min(sum(sets), 1024):
            assert keys.every_steps >= steps
            assert share(replace(keys, prompts=2 * keys.prompts), steps, sets, batch) > 0.25


@pytest.mark.parametrize(("steps", "batch", "held_out", "evaluated"), [(30, 64, 180, 180), (100, 256, 1319, 1024)])
def test_the_runs_of_the_readme_can_tell_whether_they_learned(steps, batch, held_out, evaluated):
    draft = drafted(f"run.steps={steps}", sets=[held_out], batch=batch)
    assert min(draft.config().eval.prompts, held_out) == evaluated
    assert all(isinstance(note, Detail) for note in draft.notes)


def test_a_short_run_names_the_margin_that_it_gets_and_the_key_for_a_smaller_one():
    (note,) = drafted("run.steps=30", sets=[1319]).notes
    assert not isinstance(note, Detail)
    assert "128 of the 1,319" in note
    assert note.endswith("± 0.09 on the change in accuracy; eval.prompts = 1024 gives ± 0.03.")
    before = {str(n): float(n % 8 == 0) for n in range(128)}  # a quarter of the verdicts change
    change = paired_change(before, {str(n): float(n % 8 == 1) for n in range(128)})
    assert change["high"] == pytest.approx(0.09, abs=0.005)


def test_given_keys_hold_and_the_others_exceed_a_quarter_only_at_their_cheapest():
    rng = random.Random(1)
    values = {"prompts": [3, 100, 900], "samples": [1, 2, 8], "every_steps": [0, 1, 30], "curve_samples": [1, 2]}
    for _ in range(50):
        given = {key: rng.choice(choices) for key, choices in values.items() if rng.random() < 0.4}
        steps, sets = int(2000 ** rng.random()), [int(3000 ** rng.random()) for _ in range(rng.randint(1, 3))]
        keys = chosen(f"run.steps={steps}", *(f"eval.{key}={value}" for key, value in given.items()), sets=sets)
        assert {key: getattr(keys, key) for key in given} == given
        if share(keys, steps, sets) > 0.33:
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
    assert short.every_steps >= 100
    assert 2000 / long.every_steps >= 10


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
    assert chosen(key).every_steps <= 50


def test_long_prompts_of_large_groups_are_evaluated_less_often_on_the_same_sample():
    short, long = chosen("run.steps=2000"), chosen("run.steps=2000", prompt_tokens=1000, group=8)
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
