"""Sampling of one token per row from softmax(logits / temperature), with its log-prob under the same distribution."""

from __future__ import annotations

import torch
from torch import Tensor


def sample_tokens(
    logits: Tensor, temperature: Tensor, generator: torch.Generator, top_p: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Sample a token from every row of `logits` [n, V] at the row's own `temperature` (float32 [n]). At temperature 0,
    it is the likeliest token. With `top_p` [n], only the likeliest tokens that together have this probability take
    part.

    Return the tokens, int64 [n], and their log-probs, float32 [n], which are those at temperature 1 if it is 0. The
    log-prob is nan in a row whose distribution is undefined.

    The method is an exponential race: of independent arrival times E_v / p_v with E_v ~ Exp(1), that of v is the first
    with probability p_v. In logarithms, the winner maximises log p_v - log E_v, with E = -log U for U uniform on [0,
    1).
    """
    greedy = temperature[:, None] == 0
    logprobs = torch.log_softmax(logits.float() / temperature[:, None].masked_fill(greedy, 1.0), dim=-1)
    uniform = torch.rand(logprobs.shape, generator=generator, device=logprobs.device)
    noise = uniform.log_().neg_().log_().masked_fill_(greedy, 0.0)
    if top_p is not None:
        probabilities, order = logprobs.exp().sort(descending=True)
        beyond = (probabilities.cumsum(-1) - probabilities >= top_p[:, None]) & (top_p[:, None] < 1)
        noise.masked_fill_(beyond.scatter(1, order, beyond), torch.inf)
    tokens = (logprobs - noise).argmax(dim=-1, keepdim=True)
    return tokens[:, 0], logprobs.gather(1, tokens)[:, 0]
