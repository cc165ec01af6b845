"""Simulated runs keep the promises of docs/operating.md, and planted faults are found. `make test-simulation`
runs it for longer."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from gvm_stream.broker import broker, run_state
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.broker.peers import roster
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.run_state import RunState
from gvm_stream.stream.protocol.messages import RolloutReport
from tests.support.effort import effort
from tests.support.simulation.scenario import FAULTS, METHODS, Scenario
from tests.support.simulation.world import simulate


@pytest.mark.parametrize("seed", range(effort(1, 2) * len(METHODS)))
def test_a_run_with_every_kind_of_fault_keeps_the_promises(seed):
    run = simulate(replace(Scenario.of(seed, effort(20, 30)), faults=FAULTS, fault_every=4))
    assert run.faults.total() > 0


@pytest.mark.parametrize("number", range(effort(1, 4)))
def test_batches_that_draw_further_prompts_keep_the_promises(number):
    scenario = Scenario.of(number * len(METHODS), 20)
    keys = scenario.keys | {"allocation.options.min_signal_groups": 3, "allocation.options.choose_size": True}
    run = simulate(replace(scenario, keys=keys, faults=FAULTS, fault_every=4, silent_share=0.4))
    assert run.report["rollouts"] > 1.3 * run.report["steps"] * 4 * keys["allocation.prompts_per_step"]


def test_many_batches_with_slow_publishing_and_outages_lose_nothing_and_keep_the_state_level():
    scenario = Scenario.of(0, batches := effort(300, 2000))
    keys = scenario.keys | {"run.epochs": 0, "allocation.max_lag": 2, "eval.every_steps": 20}
    slow = {"publish_s": 1.0, "train_s": 0.05, "silent_share": 0.2, "faults": ("outage", "slow_engine")}
    run = simulate(replace(scenario, keys=keys, fault_every=effort(50, 100), bad_prompts=False, **slow))
    assert (run.report["steps"], run.report["tokens"]["stale"], run.report["quarantined_prompts"]) == (batches, 0, [])
    assert run.state_growth < 1.3


@pytest.mark.parametrize(
    ("owner", "name", "planted", "fault", "found"),
    [
        (RunState, "lag", lambda self, version, step: max(0, step - version), "outage", "stale rollouts"),
        (run_state, "outdates_evaluation", lambda state, new: False, "kill_learner", "of other weights|not evaluated"),
        (Record, "supersede", lambda self: None, "change_settings", "best is of another batch"),
        (EvalRow, "valid", property(lambda self: self.samples > 0), "kill_producer", "best is of another batch"),
        (ProducerSide, "_repeat", lambda self, now: None, "lose_messages", "no progress|left behind|best"),
        (broker, "LastWords", RolloutReport, "fail_learner", "a goodbye is discarded"),
        (roster, "check_same_run", lambda hello, ours: "", "other_run", "of another run has joined|is refused"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, owner, name, planted, fault, found):
    def search():
        # An evaluation that lacks verdicts is seldom the best of many, so there are short runs too.
        for seed, batches in product(range(1, 600, len(METHODS)), (16, 4)):
            scenario = Scenario.of(seed, batches)
            keys = scenario.keys | {"eval.every_steps": 2}
            simulate(replace(scenario, keys=keys, faults=(fault,), fault_every=3, reproducible=False, bad_prompts=True))

    monkeypatch.setattr(owner, name, planted)
    with pytest.raises(AssertionError, match=found):
        search()
