"""Canaries: log-probs of a short token sequence that show whether an engine computes with the announced weights.

A single wrong weight, swapped tensors, or weights that were never loaded change these log-probs. A checksum of the file
cannot detect such errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.models.vision.processor import PromptImages

LENGTH = 64
COPIES = 4
"""Number of rows from which the size of rounding is measured."""


def canary_tokens(vocab_size: int, images: PromptImages | None = None, given: Sequence[int] = ()) -> Tensor:
    """Return token ids, int64 [64], which are the same on every call. They come from the middle half of the vocabulary,
    because special tokens are at its ends. With `images`, one of them and the built-in image stand before them. The
    `given` tokens replace the first ones."""
    first = vocab_size // 4
    random = np.random.default_rng(0)
    text = first + random.integers(0, vocab_size - 2 * first, LENGTH)
    text[: len(given)] = given
    return torch.from_numpy(np.concatenate([text[:1], images.tokens(PROBE), text]) if images else text)


@torch.no_grad()
def canary_logprobs(model: Callable[..., Any], tokens: Tensor) -> Tensor:
    """Return the log-probs of tokens 1 .. T - 1 of `tokens`, int64 [T], each given the tokens before it, at temperature
    1; float32 [T - 1] in nats. `model` is a causal LM of transformers or a callable with the same interface."""
    logits = model(input_ids=tokens[None], use_cache=False).logits[0, :-1]
    return torch.log_softmax(logits.float(), -1).gather(1, tokens[1:, None].clamp(min=0))[:, 0]


@torch.no_grad()
def canary_rounding(model: Callable[..., Any], tokens: Tensor) -> float:
    """Return the mean difference of `canary_logprobs`, in nats, between the first row of a batch and the others, in a
    model that rounds them differently (`models.precision.dithered`)."""
    logits = model(input_ids=tokens.repeat(COPIES, 1), use_cache=False).logits[:, :-1]
    logprobs = torch.stack([row.float().log_softmax(-1).gather(1, tokens[1:, None].clamp(min=0)) for row in logits])
    return float((logprobs[1:] - logprobs[0])[:, -LENGTH:].abs().mean().nan_to_num(0.0, 0.0))
