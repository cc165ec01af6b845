"""From spans on the wire to the mask, the versions and the contexts of a sample."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from gvm_stream.sample import SampleKind, is_evaluation
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from gvm_stream.stream.protocol.samples import decode_group
from tests.support.train_groups import group, rollout

SPANS = ((4, 0, 1), (OBSERVED, 1, 3), (5, 3, 4), (OBSERVED, 4, 5), (CONTEXT, 5, 7), (5, 7, 9), (CONTEXT, 9, 10))


def test_spans_become_a_mask_and_versions():
    (sample,) = decode_group(group(2, replace(rollout(7, 1.0, length=10), spans=SPANS))).samples
    assert (sample.kind, sample.rollout_id, sample.key) == (SampleKind.TRAINING, 7, (2, 0))
    assert sample.loss_mask.nonzero()[0].tolist() == [0, 3, 7, 8]
    assert sample.versions[sample.loss_mask].tolist() == [4, 5, 5, 5]


def test_each_context_with_sampled_tokens_is_a_row_with_their_advantages():
    (sample,) = decode_group(group(2, replace(rollout(7, 1.0, length=10), spans=SPANS))).samples
    rows = replace(sample, advantage=np.array([0.1, 0.2, 0.3, 0.4])).contexts()
    assert [(r.prompt_ids.tolist(), r.response_ids.tolist(), r.advantage.tolist()) for r in rows] == [
        ([1, 2, 3], [10, 11, 12, 13], [0.1, 0.2]),
        ([15, 16], [17, 18], [0.3, 0.4]),
    ]


def test_the_sign_of_an_id_tells_training_from_evaluation():
    assert [is_evaluation(1), is_evaluation(-1)] == [False, True]
