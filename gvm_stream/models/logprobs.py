"""Log-probs of given tokens, computed directly from hidden states without holding all logits of a long batch at once.

In the forward pass, the logits are computed for a chunk of tokens at a time and reduced to what each token needs. In
the backward pass they are computed again, chunk by chunk, which costs one more product with the lm_head (as in cut
cross-entropy, arXiv 2411.09009). A batch of a single chunk keeps its logits instead. Their gradient takes their place.

Between the products, a GPU runs the kernels of `fused_logits.py`, and a CPU the operations of `plain_logits.py`.
`benchmarks/resources/head_traffic.py` counts the bytes that both move.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.utils.checkpoint import checkpoint

from gvm_stream.models import plain_logits, switches
from gvm_stream.models.plain_logits import Scaling, SlopeTerms
from gvm_stream.models.truncated_sampling import restricted

CHUNK = 1 << 28
"""Maximum number of float32 logits at a time, which is 1 GiB, or twice as many in 16 bits. Every chunk reads the weight
and adds to its gradient once; with fewer than some thousand tokens per chunk, that moves more bytes than the logits
do. A frozen weight has no gradient, and gets half as many."""
CPU_CHUNK = 1 << 26
"""The same on a CPU, where products take far longer than reading the weight."""
FUSED_DEVICES = ("cuda",)


def is_fused(device: torch.device) -> bool:
    return device.type in FUSED_DEVICES and switches.FUSED_LOGITS not in switches.turned_off


def token_logprobs(
    hidden: Tensor, weight: Tensor, tokens: Tensor, temperature: float, softcap: float = 0.0, chunk: int = 0
) -> tuple[Tensor, Tensor]:
    """Return the log-probs of `tokens`, float32 in their shape, and the entropies, float32 [N], under softmax(hidden @
    weight.T / temperature), in nats.

    `hidden` [N, d] are the states that predict `tokens`, int64 [N], or [N, K] for several tokens at each place.
    `weight` [V, d] is the weight of the lm_head, and `softcap` its cap on the logits (`models.lm_head.Head`).
    Products are computed in the type of autocast if it is on, and otherwise in that of `hidden`; everything after them
    is in float32. Both results can be differentiated once. `chunk` is a number of tokens, by default that of `CHUNK`.
    """
    device = hidden.device.type
    dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else hidden.dtype
    columns, scaling = tokens.view(len(tokens), -1), Scaling(temperature, softcap)
    if switches.CHUNKED_LOGPROBS in switches.turned_off:
        chunk = chunk or _chunk_tokens(weight, bytes_per_logit=16)
        logprobs, entropies = by_autograd(hidden.to(dtype), weight, columns, scaling, chunk)
    else:
        chunk = chunk or _chunk_tokens(weight, bytes_per_logit=dtype.itemsize * (1 if weight.requires_grad else 2))
        logprobs, entropies = _TokenLogprobs.apply(hidden.to(dtype), weight, columns, scaling, chunk)  # type: ignore[no-untyped-call]
    return logprobs.view(tokens.shape), entropies


@torch.no_grad()
def likeliest_tokens(hidden: Tensor, weight: Tensor, top_k: int, temperature: float, softcap: float = 0.0) -> Tensor:
    """Return the ids of the top-k tokens at every position, int64 [N, top_k]. See `token_logprobs` for arguments."""
    low = weight.to(hidden.dtype)
    chunk, scaling = _chunk_tokens(weight, bytes_per_logit=12), Scaling(temperature, softcap)
    with torch.autocast(hidden.device.type, enabled=False):
        parts = [scaling.of(_logits(part, low)).topk(top_k).indices for part in torch.split(hidden, chunk)]
    return torch.cat(parts)


@torch.no_grad()
def token_grad_sq_norms(
    hidden: Tensor, weight: Tensor, tokens: Tensor, temperature: float, softcap: float = 0.0, kept: Tensor | None = None
) -> Tensor:
    """Return the squared norm of the gradient of each token's log-prob with respect to the logits, ||e(y) - pi||^2 /
    temperature^2, float32 [N]. The arguments are those of `token_logprobs`. Source: the logit-gradient proxy of arXiv
    2602.07078. With `kept` (`models.truncated_sampling`), pi is normalised over these tokens."""
    grad_sq_norms = hidden.new_empty(len(tokens), dtype=torch.float32)
    low = weight.to(hidden.dtype)
    chunk, scaling = _chunk_tokens(weight, bytes_per_logit=12), Scaling(temperature, softcap)
    with torch.autocast(hidden.device.type, enabled=False):
        for first in range(0, len(tokens), chunk):
            part = slice(first, first + chunk)
            own = None if kept is None else kept[part]
            slopes = restricted(scaling.of(_logits(hidden[part], low)), own).softmax(-1)
            slopes.scatter_add_(1, tokens[part, None], slopes.new_full((len(slopes), 1), -1.0))
            grad_sq_norms[part] = torch.linalg.vecdot(slopes, slopes)
    return grad_sq_norms / temperature**2


def by_autograd(hidden: Tensor, weight: Tensor, tokens: Tensor, scaling: Scaling, chunk: int) -> list[Tensor]:
    """The fallback for `_TokenLogprobs`, which holds more copies of a chunk's logits."""
    temperature, softcap = scaling

    def of_chunk(states: Tensor, asked: Tensor) -> tuple[Tensor, Tensor]:
        logits = (states @ weight.to(states.dtype).T).float()
        scores = ((softcap * (logits / softcap).tanh() if softcap else logits) / temperature).log_softmax(-1)
        return scores.gather(1, asked), -(scores.exp() * scores).sum(-1)

    chunks = zip(torch.split(hidden, chunk), torch.split(tokens, chunk), strict=True)
    found = [checkpoint(of_chunk, *part, use_reentrant=False) for part in chunks]
    return [torch.cat(parts) for parts in zip(*found, strict=True)]


class _TokenLogprobs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,  # noqa: ANN401
        hidden: Tensor,
        weight: Tensor,
        tokens: Tensor,
        scaling: Scaling,
        chunk: int,
    ) -> tuple[Tensor, Tensor]:
        low, steps = weight.to(hidden.dtype), _steps(hidden.device)
        entropies = hidden.new_empty(len(tokens), dtype=torch.float32)
        logprobs = hidden.new_empty(tokens.shape, dtype=torch.float32)
        logits = None
        with torch.autocast(hidden.device.type, enabled=False):  # it would compute entropies in 16 bits
            for first in range(0, len(tokens), chunk):
                part, logits = slice(first, first + chunk), None  # frees the chunk before
                logits = _logits(hidden[part], low)
                logprobs[part], entropies[part] = steps.scores(logits, tokens[part], scaling)
        ctx.save_for_backward(hidden, weight, tokens, logprobs, entropies)
        ctx.kept = [logits] if len(tokens) <= chunk else []  # the first backward pass overwrites them
        ctx.scaling, ctx.chunk = scaling, chunk
        ctx.set_materialize_grads(False)
        return logprobs, entropies

    @staticmethod
    @once_differentiable
    def backward(
        ctx: Any,  # noqa: ANN401
        of_logprobs: Tensor | None,
        of_entropies: Tensor | None,
    ) -> tuple[Tensor, Tensor | None, None, None, None]:
        hidden, weight, tokens, logprobs, entropies = ctx.saved_tensors
        if of_logprobs is None:
            of_logprobs = torch.zeros_like(logprobs)
        low = weight.to(hidden.dtype)
        hidden_gradient, weight_gradient = torch.empty_like(hidden), None
        with torch.autocast(hidden.device.type, enabled=False):
            for first in range(0, len(tokens), ctx.chunk):
                part = slice(first, first + ctx.chunk)
                slopes = ctx.kept.pop() if ctx.kept else _logits(hidden[part], low)
                _to_slopes(
                    slopes,
                    tokens[part],
                    ctx.scaling,
                    logprobs=logprobs[part],
                    entropies=entropies[part, None],
                    of_logprobs=of_logprobs[part],
                    of_entropies=None if of_entropies is None else of_entropies[part, None],
                )
                hidden_gradient[part] = slopes @ low
                if weight_gradient is not None:
                    weight_gradient += slopes.T @ hidden[part]
                elif ctx.needs_input_grad[1]:
                    weight_gradient = (slopes.T @ hidden[part]).float()
                del slopes
        found = None if weight_gradient is None else weight_gradient.to(weight.dtype)
        return hidden_gradient, found, None, None, None


def _to_slopes(
    logits: Tensor,
    tokens: Tensor,
    scaling: Scaling,
    *,
    logprobs: Tensor,
    entropies: Tensor,
    of_logprobs: Tensor,
    of_entropies: Tensor | None,
) -> None:
    """Overwrite logits with their gradient. In the logit of token v, that of log p_y is 1[v = y] - p_v, and that of the
    entropy H is -p_v (log p_v + H).

    The places of `tokens` are computed apart, in float32: for a likely token, 1 - p_v would lose its digits if p_v
    were rounded to 16 bits first.
    """
    values = scaling.of(logits.gather(1, tokens))
    of_logprobs = of_logprobs / scaling.temperature
    offsets = factors = -of_logprobs.sum(1, keepdim=True)
    tilts = None
    if of_entropies is not None:
        tilts = -of_entropies / scaling.temperature
        offsets = offsets + tilts * entropies
        factors = offsets + tilts * logprobs
    at_tokens = logprobs.exp() * factors + _summed_by_token(of_logprobs, tokens)
    if scaling.softcap:
        at_tokens *= scaling.cap_slope(values)
    terms = SlopeTerms(offsets, tilts, log_sums=values[:, :1] - logprobs[:, :1])
    _steps(logits.device).to_slopes(logits, terms, scaling)
    logits.scatter_(1, tokens, at_tokens.to(logits.dtype))


def _summed_by_token(values: Tensor, tokens: Tensor) -> Tensor:
    """Return at each place of `tokens` [N, K] the sum of the values at all places of its row with the same token."""
    ranks = torch.searchsorted(tokens.sort().values, tokens.contiguous())
    return torch.zeros_like(values).scatter_add_(1, ranks, values).gather(1, ranks)


def _steps(device: torch.device) -> ModuleType:
    """Return the module that computes with a chunk of logits. Triton is imported only where it is used."""
    return import_module("gvm_stream.models.fused_logits") if is_fused(device) else plain_logits


def _chunk_tokens(weight: Tensor, *, bytes_per_logit: int) -> int:
    logits = min(CHUNK, CPU_CHUNK) if weight.is_cpu else CHUNK
    return max(1, 4 * logits // (bytes_per_logit * len(weight)))


def _logits(hidden: Tensor, weight: Tensor) -> Tensor:
    return hidden @ weight.T
