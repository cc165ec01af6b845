"""The learning rate of a real learner: after outliers, with merged steps, and after a resume.

`stored/rates-0a835b18.jsonl` has states that the controller of that commit reached on simulated measurements, each with
its peak. One lacks the fields that 0c76aed3 did not have.
"""

import copy
import json
import math

import pytest
from torch.distributed.checkpoint.state_dict_saver import save

from gvm_stream.config import LearnerSection
from gvm_stream.learner.checkpoints.save_and_load import read_trainer_state
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.learning_rate.measured_lr import Movement
from gvm_stream.learner.learning_rate.target_kl import warm_up
from gvm_stream.learner.learning_rate.update_kl import UpdateKl
from gvm_stream.learner.trainer import Trainer
from tests.support import ROOT
from tests.support.plain import plain_settings
from tests.support.training import make_config, make_model, varied_groups

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")

STORED = [*map(json.loads, (ROOT / "tests" / "stored" / "rates-0a835b18.jsonl").read_text().splitlines())]


def learner(model=None, max_lag=1, **keys):
    keys = {"lr": "auto", "max_logprob_mismatch": 100.0} | keys
    return Trainer(make_config(plain_settings(LearnerSection, **keys), max_lag), model or make_model())


def train(trainer, batches):
    return [trainer.train(k, varied_groups(k, groups=8), lambda: None).stats for k in batches]


def restored(trainer, state, folder):
    """Return a new `trainer` with this state, read from a checkpoint as the learner reads it."""
    save(state, checkpoint_id=folder / "trainer")
    read_trainer_state(folder, read := trainer.state_dict(), Ranks())
    trainer.load_state_dict(read)
    return trainer


def test_the_rate_is_back_twenty_batches_after_outliers_and_a_nan(monkeypatch):
    trainer = learner(mini_batches=2)
    usual, real, injected = train(trainer, range(20))[-1].lr, UpdateKl.result, [100.0, 100.0, math.nan, 100.0]

    def result(self):
        moved = real(self)
        return Movement(moved.kl * (injected.pop() if injected else 1), moved.entropy)

    monkeypatch.setattr(UpdateKl, "result", result)
    stats = train(trainer, range(20, 44))
    assert min(one.lr for one in stats) < usual / 2
    assert any(one.lr_warning for one in stats)
    assert usual / 1.5 < stats[-1].lr < usual * 1.5
    assert not stats[-1].lr_warning


def test_a_policy_that_creeps_away_from_its_sampler_is_measured_in_every_batch():
    """No batch has twice the distance of those before. Responses of six tokens may be 1/6 nat a token away."""
    trainer = learner(lr=1e-7)
    distances = [0.15] * 21 + [0.25, 0.4, 0.7, 0.7, 0.4, 0.4]
    stats = [
        trainer.train(k, varied_groups(k, groups=8, off_by=distance, lag=1), lambda: None).stats
        for k, distance in enumerate(distances)
    ]
    assert [one.sampler_kl > 1 / 6 for one in stats[21:]] == [False, False, True, True, False, False]
    assert [one.update_kl is not None for one in stats[21:]] == [False, False, False, True, True, False]


def test_merged_steps_get_the_rate_of_as_many_configured_ones(monkeypatch):
    monkeypatch.setattr("gvm_stream.learner.trainer.affordable_steps", lambda *_: 2)
    merged, configured = learner(mini_batches=4, merge_mini_batches=True), learner(mini_batches=2)
    assert [one.lr for one in train(merged, range(3))] == [one.lr for one in train(configured, range(3))]
    assert merged.trained_steps == 6


@pytest.mark.parametrize(
    ("max_lag", "keys", "steps"),
    [(0, {}, 4), (30, {}, 1), (30, {"lr": 1e-4}, 4), (30, {"merge_mini_batches": False}, 4)],
)
def test_a_lag_that_would_lower_a_measured_rate_leaves_fewer_steps(max_lag, keys, steps):
    keys = {"mini_batches": 4, "merge_mini_batches": True, "schedule": "linear", "loss": "ppo_clip"} | keys
    train(trainer := learner(max_lag=max_lag, **keys), range(1))
    assert trainer.trained_steps == steps


def test_a_resumed_run_has_the_rates_of_an_uninterrupted_one(tmp_path):
    whole = learner(model := make_model(), mini_batches=2, max_grad_norm="auto")
    train(whole, range(3))
    resumed = restored(
        learner(copy.deepcopy(model), mini_batches=2, max_grad_norm="auto"), whole.state_dict(), tmp_path
    )
    assert [one.lr for one in train(resumed, range(3, 7))] == [one.lr for one in train(whole, range(3, 7))]
    assert resumed.state_dict()["grad_norms"] == whole.state_dict()["grad_norms"]


def test_a_resume_with_another_setting_forgets_the_measurements_and_the_warning():
    train(first := learner(lr=0.2), range(6))
    for lr, remembers in ((0.2, True), (1e-4, False)):
        (resumed := learner(lr=lr)).load_state_dict(copy.deepcopy(first.state_dict()))
        stats = train(resumed, [99])[0]
        assert bool(stats.lr_warning) == remembers
        assert remembers or stats.update_kl is not None


@pytest.mark.parametrize("stored", STORED, ids=lambda stored: stored["name"])
def test_a_rate_of_an_earlier_release_continues_as_it_was_and_rises_only_slowly(stored, tmp_path):
    train(first := learner(lr=stored["lr"]), [0])
    state = first.state_dict() | {"peak_rate": bytes.fromhex(stored["state"])}
    stats = train(restored(learner(lr=stored["lr"]), state, tmp_path), range(1, 5))
    assert stats[0].lr_warning == stored["warning"]
    if stored["lr"] == "auto":
        peaks = [
            one.lr / warm_up(plain_settings(LearnerSection), step) / stored["peak"] for step, one in enumerate(stats, 1)
        ]
        assert peaks[:3] == pytest.approx([1, 1, 1])
        assert peaks[3] <= 1.301
