"""Sampling of tokens from softmax(logits / temperature), with their log-probs under the same distribution."""

from __future__ import annotations

import torch
from torch import Tensor


def draw_tokens(
    logits: Tensor, temperature: Tensor, generator: torch.Generator, top_p: Tensor | None, draws: int
) -> tuple[Tensor, Tensor]:
    """Sample independent tokens from every row of `logits` [n, V] at the row's own `temperature` (float32 [n]). At
    temperature 0, they are the likeliest token. With `top_p` [n], only the likeliest tokens that together have this
    probability take part.

    Return the tokens, int64 [n, draws], and their log-probs in float32, which are those at temperature 1 if it is 0.
    They are nan in a row whose distribution is undefined.

    The cumulative distribution is inverted at one random number a draw. It is float64, so that rare tokens keep their
    probabilities.
    """
    greedy = temperature == 0
    logprobs = torch.log_softmax(logits.float() / temperature.masked_fill(greedy, 1.0)[:, None], dim=-1)
    probabilities = logprobs.exp()
    if top_p is not None:
        descending, order = probabilities.sort(descending=True)
        beyond = (descending.cumsum(-1) - descending >= top_p[:, None]) & (top_p[:, None] < 1)
        probabilities.masked_fill_(beyond.scatter(1, order, beyond), 0.0)
    sums = probabilities.cumsum(-1, dtype=torch.float64)
    uniform = torch.rand((len(sums), draws), generator=generator, device=sums.device, dtype=sums.dtype)
    tokens = torch.searchsorted(sums, uniform * sums[:, -1:], right=True).clamp_(max=sums.shape[1] - 1)
    if greedy.any():
        tokens[greedy] = logprobs[greedy].argmax(dim=-1, keepdim=True)
    return tokens, logprobs.gather(1, tokens)
