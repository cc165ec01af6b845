"""The allocator plans with what a rollout costs beyond its own tokens."""

import numpy as np
import pytest
from msgspec.structs import replace

from gvm_stream.broker.migrate.journal import as_written
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.config.judges import JudgeSection
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, prompt_set, rollout_of


@pytest.mark.parametrize("cost", [80, 530])
def test_a_judge_counts_beyond_max_tokens_except_during_the_replay_of_revision_0(cost):
    plain, judge = config(), JudgeSection(url="http://127.0.0.1/v1", model="judge", rubric="Is it right?")
    verifier = replace(plain.verifier, kind="judge", judge=judge)
    settings = replace(plain, verifier=verifier, sampling=replace(plain.sampling, max_tokens=64))
    desk, peer = Desk(settings), producer()
    for order in desk.training(peer):
        rollout = rollout_of(order, tokens=30)
        desk.tell(peer, replace(rollout, outcome=replace(rollout.outcome, extra_cost=cost - 30)))
    changes = desk.dispatcher.take_changes(snapshot=True)
    for saved in ((None, changes.journal), (changes.snapshot, [])):
        recover(state := initial_state(settings, prompt_set()), *saved)
        assert state.allocator.estimates.costs(np.arange(40)) == pytest.approx(cost)
    with as_written(state, None):
        assert state.allocator.estimates.costs(np.arange(40)) == pytest.approx(64)
