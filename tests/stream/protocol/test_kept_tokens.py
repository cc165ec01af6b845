"""The kept tokens of truncated sampling, from an engine's turns to the learner's samples."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.allocator.types import Scored
from gvm_stream.errors import TrainingError
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.requests import completion_of
from gvm_stream.producers.engines.vllm.kept import kept_of
from gvm_stream.producers.episodes import Episode
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.codec import decode_to_peer, encode
from gvm_stream.stream.protocol.kept_tokens import encode_kept
from gvm_stream.stream.protocol.payload import frames_of, pack
from gvm_stream.stream.protocol.rollout_check import open_rollouts
from gvm_stream.stream.protocol.samples import decode_group

POSITIONS = st.lists(st.lists(st.integers(0, 200_000), min_size=1, max_size=4, unique=True), min_size=1, max_size=4)


def int32(*numbers):
    return np.array(numbers, "<i4")


def at_the_learner(payload):
    rollout = m.TrainRollout(
        rollout_id=1, reward=1.0, tokens=b"", logprobs=b"", spans=(), truncated=False, lag=0, coefficient=1.0
    )
    group = m.TrainGroup(group=0, prompt="p", prompt_tokens=bytes(4), weight=1.0, prior=(1, 1), rollouts=(rollout,))
    batch = decode_to_peer([encode(m.Batch(step=0, groups=(group,))), *frames_of([payload])])
    return decode_group(batch.groups[0]).samples[0]


@given(st.lists(st.tuples(POSITIONS, st.booleans(), st.integers(0, 2)), min_size=1, max_size=4))
def test_every_sampled_token_of_every_turn_arrives_with_its_kept_tokens(turns):
    request = Request(id=1, prompt_tokens=int32(0), max_tokens=99, temperature=1.0, top_k=4)
    episode, context = Episode(request), [0]
    for positions, rewritten, observed in turns:
        context, tokens = ([1] if rewritten else context) + [2] * observed, [kept[-1] for kept in positions]
        spans, kept = ((0, 0, len(tokens)),), [int32(*ids) for ids in positions]
        episode.transcripts[""].add(
            context, completion_of(request, tokens, [-1] * len(tokens), spans, "stop", "", kept)
        )
        context = context + tokens
    end = episode.completion()
    payload = pack(end.tokens.tobytes(), end.logprobs.tobytes(), end.spans, truncated=False, kept=encode_kept(end.kept))
    found = [ids.tolist() for part in at_the_learner(payload).contexts() for ids in part.kept[part.loss_mask].split()]
    assert found == [ids for positions, _, _ in turns for ids in positions]


@pytest.mark.parametrize(
    "numbers", [[1], [1, 1, 5], [3, -1, 5, 6], [1, 2, 5, 6, -1], [1, 1, 6, 5], [2, 0, 5, 6], [1, 2, 5, 6, 6]]
)
def test_kept_tokens_that_do_not_fit_the_response_are_refused(numbers):
    payload = pack(int32(5, 6).tobytes(), bytes(8), ((0, 0, 2),), truncated=False, kept=int32(*numbers).tobytes())
    outcome = Scored(reward=1.0, tokens=2, oldest_version=0, seconds=0.0, truncated=False)
    assert "kept tokens" in open_rollouts([m.Rollout(rollout_id=1, attempt=0, outcome=outcome, payload=payload)])[0][1]
    with pytest.raises(TrainingError, match="kept tokens"):
        at_the_learner(payload)


def test_a_token_from_more_ties_than_vllm_reports_is_normalised_over_those_that_travel():
    ids, logprobs = kept_of([[9, 1, 2], [4, 4, 5, 6]], [np.log([0.1, 0.3, 0.1]), [*np.log([0.6, 0.6, 0.4]), -np.inf]])
    assert [row.tolist() for row in ids] == [[9, 1, 2], [4, 5]]
    assert logprobs == pytest.approx(np.log([0.1 / 0.5, 0.6]))
