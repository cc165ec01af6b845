"""The statistics by which long races are compared, and the keys of their arms."""

import json
import random
import re
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from benchmarks.gpu import batch_seconds
from benchmarks.quality.long_races import (
    instructions,
    lags,
    mixtures,
    noisy,
    own_gain,
    parts,
    precision,
    recall,
    savings,
)
from benchmarks.quality.long_races.control import keys_of_control, verdicts
from benchmarks.quality.long_races.gpu_seconds import rates
from benchmarks.quality.long_races.results import mean, read, saving, with_checkpoints
from benchmarks.quality.long_races.table import ratio
from benchmarks.quality.long_races.tasks import TASKS
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.runner.setup.batch_and_lag import learning_time

ROOT = Path(__file__).parents[2]
RACES = ROOT / "benchmarks/results/savings.jsonl"
MANUAL = (ROOT / "docs/results.md").read_text()


def runs(tokens, *accuracies):
    return {seed: {"tokens": tokens, "greedy": accuracy} for seed, accuracy in enumerate(accuracies)}


@pytest.mark.parametrize(("target", "shown"), [(0.4, "12.0"), (0.55, "4.0"), (0.7, "not reached")])
def test_a_saving_is_interpolated_between_budgets_and_never_beyond_them(target, shown):
    assert ratio(saving(0.3, [runs(100, 0.5), runs(200, 0.6)], runs(600, target), "tokens")) == shown


def test_the_interval_of_a_saving_covers_the_true_one(monkeypatch):
    monkeypatch.setattr("benchmarks.quality.long_races.results.GRID", 100)
    rng, covered = np.random.default_rng(0), 0
    for _ in range(100):
        *arm, baseline = (runs(n, *rng.normal(mean, 0.03, 5)) for n, mean in ((100, 0.5), (200, 0.6), (600, 0.55)))
        found = saving(0.3, arm, baseline, "tokens")
        covered += (found.low or 0) <= 4 <= (found.high or 0)
    assert 90 <= covered < 100


def test_a_saving_is_uncertain_if_the_baseline_may_not_have_learned():
    assert ratio(saving(0.3, [runs(100, 0.5, 0.5)], runs(200, 0.3, 0.5), "tokens")) == "4.0, uncertain"


def test_the_manual_has_the_recorded_runs_with_the_real_model():
    assert {json.loads(line)["trial"] for line in RACES.read_text().splitlines()} == {*map(str, savings.trials())}
    for table in (savings.table, savings.savings, savings.tuning):
        assert f"\n\n{table(RACES)}\n\n" in MANUAL


def test_trl_races_with_the_best_of_its_rates_which_is_neither_the_lowest_nor_the_highest():
    greedy = savings.greedy_by_rate(RACES)
    assert max(greedy, key=greedy.get) == savings.TRL_RATE
    assert savings.TRL_RATE in sorted(greedy, key=float)[1:-1]


def test_the_readme_has_the_times_and_accuracies_of_those_runs():
    readme = (ROOT / "README.md").read_text()
    for _, tokens, arm in (savings.ARMS[name] for name in (savings.TRL, savings.DEFAULT)):
        runs = read(RACES)[savings.TASK, "proof", tokens, arm]
        minutes, percent = mean(runs, "seconds") / 60, 100 * mean(runs, "greedy")
        assert f"| {minutes:.0f} minutes | {percent:.0f} % | {len(runs)} |" in readme


def test_the_manual_has_the_recorded_runs_without_each_part_of_the_rule():
    recorded = RACES.with_name("parts.jsonl")
    assert [json.loads(line)["trial"] for line in recorded.read_text().splitlines()] == [*map(str, parts.trials())]
    assert f"\n\n{parts.table(recorded)}\n\n" in MANUAL


@pytest.mark.parametrize(
    ("kind", "addition"),
    [
        ("twice", "quiet and quiet"),
        ("brackets", "(as ever)"),
        ("colon", "thus: ever"),
        ("commas", "here, there, anywhere"),
        ("long", "very " * 20),
        ("speaker", "as I think"),
        ("reader", "as you know"),
        ("colour", "in blue"),
        ("reason", "because it must"),
    ],
)
def test_a_sentence_obeys_a_constraint_only_with_what_it_asks_for(kind, addition):
    sentence, answer = "Rain falls softly over the old roofs of our little town", f"{kind} quiet old"
    assert instructions.follows(f"{sentence}.", answer) == 0
    assert instructions.follows(f"{sentence} {addition}.", answer) == 1
    assert instructions.follows(f"{addition}.", answer) == 0  # too few different words


def test_the_manual_has_the_recorded_runs_in_bfloat16():
    assert precision.table(RACES.with_name("precision.jsonl")) in MANUAL


def test_the_manual_has_the_recorded_race_against_the_control():
    recorded = RACES.with_name("own_gain.jsonl")
    assert [json.loads(line)["trial"] for line in recorded.read_text().splitlines()] == [*map(str, own_gain.trials())]
    assert f"\n\n{own_gain.headline(recorded)}\n\n" in MANUAL


def test_the_manual_has_the_recorded_race_of_lags_whose_arms_take_equal_time():
    recorded = RACES.with_name("lags.jsonl")
    assert [json.loads(line)["trial"] for line in recorded.read_text().splitlines()] == [*map(str, lags.trials())]
    assert f"\n\n{lags.table(recorded)}\n\n" in MANUAL
    seconds = [arm.seconds() for arm in lags.ARMS if arm is not lags.HALF]
    assert max(seconds) < 1.06 * min(seconds)


def test_init_counts_the_cost_of_a_lag_that_the_race_shows():
    found = read(RACES.with_name("lags.jsonl"))
    for arm in lags.ARMS:
        assert learning_time(1.0, arm.lag) == pytest.approx(lags.batches_needed(arm, found), rel=0.1)


def test_the_manual_has_the_calculated_seconds_of_a_batch():
    assert f"\n\n{batch_seconds.table()}\n\n" in MANUAL


def test_three_fifths_of_the_keys_are_solved_or_hopeless_and_no_prompt_is_in_two_splits(tmp_path):
    assert Counter(fact.kind for fact in recall.facts()) == {"solved": 70, "hopeless": 50, "live": 80}
    splits = TASKS["recall"].splits(tmp_path)
    prompts = [row["prompt"] for rows in (splits.train, splits.tuning, splits.proof) for row in rows]
    assert len(prompts) == len(set(prompts)) == 200 + 300 + 300


def test_the_cost_of_a_run_counts_its_prompts_and_its_training():
    run = {"tokens": 100, "prompt_tokens": 10, "trained_tokens": 50}
    assert [own_gain.priced({1: run}, cost)[1]["cost"] for cost in (2, 0.5)] == [204, 129]


def test_random_words_stand_before_every_step_and_leave_the_answer_alone():
    rng = random.Random(0)
    for prompt, response in (noisy.demonstration(rng) for _ in range(50)):
        steps = len(re.findall(r"[-+*]", prompt))
        assert re.fullmatch(rf"([a-zA-Z]{{6}} -?\d+[-+*]\d=-?\d+\n){{{steps}}}####-?\d+", response)


def test_three_fifths_of_the_second_pool_are_solved_or_hopeless(tmp_path):
    whole, dead = (TASKS[name].splits(tmp_path) for name in ("noisy", "noisy_dead"))
    kinds = Counter("hopeless" if row["answer"] == "none" else bool(row["hard_steps"]) for row in dead.train)
    assert kinds == {False: 525, "hopeless": 375, True: 600}
    assert dead.proof == whole.proof


def test_the_method_has_the_rates_of_the_described_gpu():
    method = (ROOT / "benchmarks/README.md").read_text()
    assert all(f"{1e6 * rate:.0f} µs" in method for rate in rates().values())


def test_checkpoints_stand_for_smaller_budgets_with_their_share_of_the_costs():
    run = {"curve": [[25, 0.4]], "tokens": 100, "seconds": 8, "gpu_seconds": 2, "greedy": 0.5}
    early = {"greedy": 0.4, "tokens": 25, "seconds": 2, "gpu_seconds": 0.5}
    assert with_checkpoints({1: run}) == [{1: early}, {1: run}]


def test_the_control_has_the_batch_and_the_learner_of_the_untuned_call(tmp_path):
    task, trial = TASKS["arithmetic"], Trial.parse("arithmetic 1 9000 control allocation.max_lag=2")
    rows = [{"prompt": f"{a}+{b}", "answer": str(a + b)} for a in range(10) for b in range(10)]
    keys = keys_of_control(trial.config(), Path(task.model), rows, tmp_path)
    expected = {
        "allocation.policy": "uniform",
        "allocation.rollouts_per_prompt": 4,
        "allocation.prompts_per_step": 16,
        "allocation.max_lag": 2,
        "learner.loss": "ppo_clip",
        "learner.mini_batches": 4,
        "learner.lr": "auto",
        "learner.schedule": "linear",
        "run.max_generated_tokens": 9000,
    }
    assert {key: keys[key] for key in expected} == expected


def test_a_mistyped_arm_does_not_run_as_the_untuned_call():
    with pytest.raises(ValueError, match="has no known arm"):
        Trial.parse("arithmetic 1 9000 contorl")


@pytest.mark.parametrize(("trained", "answer"), [(500, "Yes"), (8000, "No, it needs more")])
def test_recorded_runs_get_the_verdicts_of_compare_with_their_trained_tokens(trained, answer, tmp_path):
    lines = [{"trial": "noisy 1 0 start", "greedy": 0.2}]
    for seed in (1, 2, 3):
        run = {"tokens": 1000 + seed, "prompt_tokens": 0, "seconds": 10, "batches": 9, "prompts": 800, "greedy": 0.6}
        lines.append(run | {"trial": f"noisy {seed} 1000 control", "trained_tokens": 500, "curve": [[500, 0.4]]})
        lines.append(
            run | {"trial": f"noisy {seed} 1000 train", "trained_tokens": trained, "curve": [[250, 0.4], [500, 0.6]]}
        )
    (results := tmp_path / "results.jsonl").write_text("\n".join(map(json.dumps, lines)))
    assert f"Does arm 2 need fewer tokens than arm 1? {answer}. " in " ".join(verdicts(read(results)))


def test_the_manual_and_the_readme_have_the_recorded_races_on_mixtures():
    recorded = RACES.with_name("mixtures.jsonl")
    assert {json.loads(line)["trial"] for line in recorded.read_text().splitlines()} == {*map(str, mixtures.trials())}
    for table in (mixtures.headline, mixtures.table, mixtures.traps):
        assert f"\n\n{table(recorded)}\n\n" in MANUAL
    _, start, arms = next(mixtures.complete(recorded))
    times = saving(start, [arms["default"]], arms["control"], "cost").times
    assert f"{times:.0f} times cheaper" in (ROOT / "README.md").read_text()


@pytest.mark.parametrize(
    ("task", "sources"),
    [
        ("mixture_2", {"learnable": 2, "solved": 6, "hopeless": 12}),
        ("traps", {"learnable": 2, "solved": 6, "later": 2, "guess": 1, "hopeless": 9}),
    ],
)
def test_each_source_of_a_mixture_has_its_own_prompts_of_its_kind(task, sources, tmp_path):
    rows = TASKS[task].splits(tmp_path).train
    assert Counter(row["kind"].split()[0] for row in rows) == {kind: 200 * count for kind, count in sources.items()}
    assert len({row["prompt"] for row in rows}) == 4000
    for row in rows:
        assert row["kind"].startswith("solved") == (row["hard_steps"] == 0)
        if not row["kind"].startswith("guess"):
            assert TASKS[task].reward(row["solution"], row["answer"]) != row["kind"].startswith("hopeless")


@pytest.mark.parametrize(
    ("response", "reward"),
    [
        ("7+5=12\n12*3=36\n####36", 1),
        ("7+5=12\n12*3=33\n####33", 1 / 3),
        ("7+5=12\n####36\n####36\n####36", 3 / 4),
        ("", 0),
    ],
)
def test_the_graded_reward_is_the_share_of_right_totals(response, reward):
    assert TASKS["graded"].reward(response, "12 36 36") == reward
