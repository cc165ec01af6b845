"""Takes the canary from trained rollouts. Training hardly moves the log-probs of random tokens, so with those an engine
could keep old weights unnoticed."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import numpy as np
from transformers import PreTrainedModel

from gvm_stream.models.vision.hooks import vision_of
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.stream.protocol.messages import TrainGroup
from gvm_stream.stream.protocol.payload import sampled_spans
from gvm_stream.stream.weights.canary import LENGTH

CONTEXT = 24
"""Number of tokens from the end of a prompt."""


def canary_text(groups: Sequence[TrainGroup], model: PreTrainedModel) -> list[int]:
    """Return up to `LENGTH` tokens: of one group after another, the first token and the end of the prompt, and the
    response with the highest reward."""
    text: list[int] = []
    marks = _image_marks(model)
    for group in groups:
        if group.rollouts and len(text) < LENGTH:
            best = max(group.rollouts, key=attrgetter("reward"))
            tokens = np.frombuffer(b"".join((group.prompt_tokens, best.tokens)), "<i4").tolist()
            start = len(group.prompt_tokens) // 4 + min((span[1] for span in sampled_spans(best.spans)), default=0)
            text += (one for one in tokens[:1] + tokens[max(1, start - CONTEXT) :] if one >= 0 and one not in marks)
    return text[:LENGTH]


def _image_marks(model: PreTrainedModel) -> set[int]:
    """Return the tokens for which a model would look for an image."""
    keys = "image_token_id", "video_token_id", "vision_start_token_id", "vision_end_token_id"
    named = (getattr(model.config, key, -1) for key in keys)
    vision = vision_of(model)
    return {*named, *(vision.images.tokens(PROBE).tolist() if vision else ())}
