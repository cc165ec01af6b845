"""A learner with a scripted feed, which dies in the middle of a run."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from gvm_stream.config import Config, DataSection, LearnerSection, MetricsSection, ModelSection, RunSection
from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.loop import Learner
from gvm_stream.learner.main import history
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol.messages import TrainGroup
from tests.support import training as small
from tests.support.plain import plain_settings
from tests.support.scripted_feed import Killed, ScriptedFeed
from tests.support.stream_processes import ROOT

STEPS, EVERY, DIES_AT = 7, 3, 5


@pytest.fixture(scope="module")
def batches() -> list[TrainGroup]:
    return [small.good_and_bad(small.make_model(), number) for number in range(STEPS)]


def learner(folder: Path, feed: ScriptedFeed, steps: int = STEPS, limit_given: bool = False, **more) -> Learner:
    torch.set_num_threads(1)
    config = plain_settings(
        Config,
        run=plain_settings(RunSection, dir=str(folder), steps=steps),
        model=ModelSection(path=str(ROOT / "examples" / "arithmetic" / "model")),
        data=DataSection(train="-"),
        learner=plain_settings(
            LearnerSection,
            lr=1e-3,
            warmup_steps=4,
            weight_decay=0.1,
            checkpoint_every=EVERY,
            max_logprob_mismatch=100.0,
            **more,
        ),
        metrics=MetricsSection(port=0),
    )
    start, settled = feed.shared().join()
    behind = history(complete_checkpoints(folder / "checkpoints"), start, settled)
    parts = feed.shared(), Metrics("learner"), lambda step, values: None
    return Learner(config, *parts, behind, settled, Ranks(), limit_given=limit_given)


def died(folder: Path, batches: list[TrainGroup], **more) -> ScriptedFeed:
    """A learner that has been through batch DIES_AT - 1, its checkpoint of step EVERY and its weights are there."""
    feed = ScriptedFeed(batches, dies_at=DIES_AT)
    mortal = learner(folder, feed, **more)
    with pytest.raises(Killed):
        mortal.run()
    mortal.close()
    return feed
