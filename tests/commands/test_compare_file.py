"""`gvm-stream compare FILE`: the control, the keys that both arms share, and what is refused before a run starts."""

from pathlib import Path

import pytest

from gvm_stream.commands.cli import main
from gvm_stream.commands.compare.control import control_of
from gvm_stream.commands.compare.experiment import plan
from gvm_stream.commands.compare.keys import differing
from gvm_stream.config import UNLIMITED_STEPS, step_budget
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.file import load_config, written
from gvm_stream.errors import ConfigError
from tests.support import ROOT

FILE = ROOT / "examples" / "arithmetic.toml"
BUDGET = "--run.max_total_tokens=1e5"


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"run.recipe": "dapo"},
        {"run.recipe": "single"},
        {"run.recipe": "gvm_raft_pp"},
        {"run.recipe": "reinforce_ada"},
        {"allocation.variance_target": 0.5},
        {"allocation.options.training_cost": 2, "allocation.retire_alpha": 0.1, "allocation.objective": "log"},
        {"allocation.carry_over": True, "data.label_columns": ["level"], "learner.lr": 1e-4},
    ],
)
def test_the_control_differs_in_nothing_but_the_allocation_and_its_baseline(keys):
    config = load_config(FILE, keys)
    control = control_of(config, "the file")
    allocation, own = control.allocation, config.allocation
    assert (allocation.policy, allocation.rollouts_per_prompt, control.learner.advantage) == ("uniform", 4, "rloo")
    assert not any((allocation.has_target, allocation.options, allocation.retire_alpha, allocation.keep))
    assert (allocation.objective, allocation.max_lag, allocation.carry_over) == ("own", own.max_lag, own.carry_over)
    assert step_budget(allocation) == step_budget(own)
    others = [key for key in differing([values_of(config), values_of(control)]) if not key.startswith("allocation.")]
    assert set(others) <= {"run.recipe", "learner.advantage", "learner.advantage_options", "data.label_columns"}


def test_both_arms_have_each_seed_one_budget_with_its_decay_and_greedy_evaluations(tmp_path):
    experiment = plan(FILE, [BUDGET, "--run.seed=7"], seeds=2)
    names = ["control-7", "allocation-7", "control-8", "allocation-8"]
    assert experiment.directories == [tmp_path / "runs" / "arithmetic-comparison" / name for name in names]
    configs = [config for config, _ in experiment.runs]
    assert [(one.run.seed, one.allocation.policy) for one in configs] == [
        (seed, policy) for seed in (7, 8) for policy in ("uniform", "adaptive")
    ]
    for one in configs:
        assert (one.run.max_total_tokens, one.run.steps, one.learner.schedule) == (1e5, UNLIMITED_STEPS, "linear")
        assert (one.eval.temperature, one.eval.every_steps) == (0, 60)
    assert "run.max_total_tokens takes the place of the file's run.steps." in experiment.notes


@pytest.mark.parametrize(("key", "temperature"), [("--eval.temperature=0.7", 0.7), ("--eval.greedy=false", 1)])
def test_evaluations_stay_sampled_if_that_is_asked_for(key, temperature):
    experiment = plan(FILE, [BUDGET, key], seeds=1)
    assert [config.eval_sampling.temperature for config, _ in experiment.runs] == [temperature] * 2
    assert "with sampled evaluations" in experiment.notes[0]


def test_a_comparison_continues_on_another_port_and_with_more_seeds_but_not_with_other_keys():
    for config, _ in plan(FILE, [BUDGET], seeds=1).runs:
        Path(config.run.dir).mkdir(parents=True)
        Path(config.run.dir, "config.json").write_bytes(written(config))
    assert len(plan(FILE, [BUDGET, "--stream.address=tcp://127.0.0.1:1"], seeds=3).runs) == 6
    with pytest.raises(ConfigError, match=r"control-0 with run.max_total_tokens = 200000.0 instead of 100000.0"):
        plan(FILE, ["--run.max_total_tokens=2e5"], seeds=1)
    with pytest.raises(ConfigError, match=r"control-0 with learner.lr = 0.001 instead of"):
        plan(FILE, [BUDGET, "--learner.lr=1e-3"], seeds=1)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "has no run.max_total_tokens"),
        ([BUDGET, "--run.steps=9"], "run.steps = 9 on the command line would end the two arms at different costs"),
        ([BUDGET, "--seeds=0"], "--seeds 0 on the command line: expected 1 to 100"),
        ([BUDGET, "--run.recipe=grpo"], "allocates nothing"),
        ([BUDGET, "--allocation.prompts_per_step=4"], "more than the 2 groups in a batch of the control"),
        ([BUDGET, "--data.heldout=", "--data.heldout_share=0"], "has no held-out prompts"),
        ([BUDGET, "--eval.samples=8"], "eval.samples = 8 must be 1"),
    ],
)
def test_an_unfair_comparison_is_refused_before_anything_is_written(arguments, words, tmp_path, capsys):
    assert main(["compare", str(FILE), *arguments]) == 2
    assert words in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]
