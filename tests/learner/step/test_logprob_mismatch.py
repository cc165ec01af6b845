"""The guard against broken engines does not skip batches for their lag."""

import pytest
from msgspec.structs import replace

from gvm_stream.config import LearnerSection
from gvm_stream.learner.model import load_model
from gvm_stream.learner.step.logprob_mismatch import on_policy_limit
from gvm_stream.learner.trainer import Trainer
from tests.support.families import save_family
from tests.support.plain import plain_settings
from tests.support.training import group, make_config, make_model, rollout, train


@pytest.mark.parametrize("off_by", [0.0, -8.0])
@pytest.mark.parametrize("lag", [0, 1, 2])
def test_a_batch_is_skipped_only_if_its_engine_is_wrong_however_far_the_policy_has_moved(lag, off_by):
    model, sampler, limit = make_model(), make_model(), 0.05
    trainer = Trainer(
        make_config(plain_settings(LearnerSection, lr=0.03, max_logprob_mismatch=limit), max_lag=2), model
    )

    def batch(lag, last, off_by=0.0):
        return group(0, rollout(sampler, 0, [4, last], 1.0, lag, off_by), rollout(sampler, 1, [6, 7], 0.0, lag, off_by))

    assert all(train(trainer, batch(earlier, 5)).trained for earlier in range(lag))
    result = train(trainer, batch(lag, 9, off_by))
    assert result.cause == ("mismatch" if off_by else None)
    assert result.stats.mismatch > (1 + lag) * limit or not lag


@pytest.mark.parametrize(("limit", "shift", "rises"), [(1.0, 100, True), (1.0, 0, False), (0.5, 100, False)])
def test_only_the_default_limit_gives_way_to_coarse_rounding(tmp_path, limit, shift, rises):
    model = load_model(str(save_family("Llama", tmp_path, tie_word_embeddings=False)), "float32", "cpu")
    model.lm_head.weight.data += shift
    config = make_config(plain_settings(LearnerSection, max_logprob_mismatch=limit))
    config = replace(config, model=replace(config.model, dtype="bfloat16"))
    assert (on_policy_limit(config, model, mismatch=1.1) > limit) == rises


def test_a_wrong_batch_that_had_no_control_after_a_resume_does_not_excuse_the_next():
    trainer = Trainer(make_config(plain_settings(LearnerSection), max_lag=1), model := make_model())
    trainer.trained_steps = 10
    wrong = group(0, rollout(model, 0, [4, 5], 1.0, 1, -8.0), rollout(model, 1, [6, 7], 0.0, 1, -8.0))
    assert [train(trainer, wrong).cause for _ in range(3)] == [None, "mismatch", "mismatch"]
