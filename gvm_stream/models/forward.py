"""The forward pass of a micro-batch. Logits are computed for trained tokens only, and never all at once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel, masking_utils

from gvm_stream.models.grad_norm import lm_head_grad_sq_norms
from gvm_stream.models.lm_head import head_of
from gvm_stream.models.logprobs import token_logprobs
from gvm_stream.models.packing import MicroBatch
from gvm_stream.models.prefix_tree import Int64
from gvm_stream.models.truncated_sampling import normalised
from gvm_stream.models.vision.hooks import vision_of
from gvm_stream.models.vision.layout import as_nodes, as_rows


class Scores(NamedTuple):
    """Outputs of the lm_head at the trained tokens: float32 [B, T], in nats, 0 in the padding."""

    logprobs: Tensor
    """Log-probs of the trained tokens, normalised over the tokens that the sampler kept."""
    entropies: Tensor
    """Entropies over the whole vocabulary."""
    kept_entropies: Tensor
    """Entropies over the tokens that the sampler kept, without a gradient."""
    candidates: Tensor
    """Log-probs of other tokens over the whole vocabulary, [B, T, K]."""


def response_states(model: PreTrainedModel, batch: MicroBatch, layouts: Sequence[Int64] = ()) -> Tensor:
    """Return the last hidden states from which the trained tokens of `batch` are predicted, [N, d].

    The whole model runs its forward pass, because FSDP gathers parameters in it, but the lm_head gets no positions.
    `layouts` take the place of `layouts_of`.
    """
    inputs = _inputs(batch)
    if layouts := layouts or layouts_of(model, batch):
        inputs["layout"] = as_nodes(layouts, batch.tree.paths) if batch.tree else as_rows(layouts)
    row, _, position = batch.index
    states: list[Tensor] = []
    with model.base_model.register_forward_hook(lambda module, inputs, output: states.append(output[0])), _unpacked():
        no_logits = model(**inputs, use_cache=False, logits_to_keep=position[:0]).logits
    if no_logits.requires_grad and not states[0].requires_grad:
        # The lm_head alone is trained. FSDP sums gradients only if the backward pass goes through an output.
        states[0] = states[0] + no_logits.sum()
    return batch.at(states[0], row, position - 1)


def layouts_of(model: PreTrainedModel, batch: MicroBatch) -> list[Int64]:
    """Return the layout of each sample; none if the model sees no images."""
    vision = vision_of(model)
    return [vision.layouts.of(sample.token_ids) for sample in batch.samples] if vision else []


def _inputs(batch: MicroBatch) -> dict[str, object]:
    if not (tree := batch.tree):
        return {"input_ids": batch.token_ids}
    return {
        "input_ids": batch.token_ids.flatten()[tree.sources][None],
        "position_ids": tree.attention.positions[None],
        "attention_mask": tree.sources.new_empty((1, 1, 0, 0)),  # given one of four dimensions, transformers makes none
        "shared_attention": tree.attention,
    }


@contextmanager
def _unpacked() -> Iterator[None]:
    """Keep transformers from searching the positions for several sequences in one row, for which it waits for the
    device. It has no argument that says there are none."""
    search = masking_utils.find_packed_sequence_indices
    masking_utils.find_packed_sequence_indices = lambda position_ids: None
    try:
        yield
    finally:
        masking_utils.find_packed_sequence_indices = search


def response_logprobs(model: PreTrainedModel, batch: MicroBatch, temperature: float) -> Tensor:
    """Return the `logprobs` of `response_scores`, under softmax(logits / temperature)."""
    return response_scores(model, batch, response_states(model, batch), temperature).logprobs


def response_scores(
    model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float, candidate_ids: Tensor | None = None
) -> Scores:
    """Return the scores of a batch, with those of `candidate_ids` [N, K]. `states` come from `response_states`, which
    must run first: under FSDP it gathers the weight of the lm_head."""
    hidden, weight, softcap = head_of(model, states)
    targets, kept = batch.target_ids[:, None], batch.kept_ids()
    asked = [targets, *(targets[:, :0] if ids is None else ids.clamp(min=0) for ids in (candidate_ids, kept))]
    found, entropies = token_logprobs(hidden, weight, torch.cat(asked, 1), temperature, softcap)
    logprobs, within, stop = found[:, 0], entropies.detach(), 1 + asked[1].shape[1]
    if kept is not None:
        logprobs, within = normalised(logprobs, entropies, found[:, stop:], kept)
    return Scores(*map(batch.padded, (logprobs, entropies, within, found[:, 1:stop])))


def response_grad_sq_norms(
    model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float, seed: int
) -> Tensor:
    """Return the squared norm of the gradient of every response's log-prob in the lm_head, float32 [B]."""
    hidden, weight, softcap = head_of(model, states)
    lengths = [sample.num_loss_tokens for sample in batch.samples]
    return lm_head_grad_sq_norms(
        hidden,
        weight,
        batch.target_ids,
        lengths,
        temperature=temperature,
        seed=seed,
        softcap=softcap,
        kept=batch.kept_ids(),
    )
