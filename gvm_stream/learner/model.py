"""The causal LM of the learner: loading it, and computing the log-probs of responses with it."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from gvm_stream.config import Config
from gvm_stream.errors import ModelError
from gvm_stream.learner.batch import MicroBatch
from gvm_stream.learner.distributed import Ranks, shard
from gvm_stream.learner.energy import lm_head_energies
from gvm_stream.learner.logprobs import token_energies, token_logprobs
from gvm_stream.learner.lora import add_adapter
from gvm_stream.models.adapters import merge_adapter
from gvm_stream.models.files import base_of, is_adapter
from gvm_stream.models.head import head_of, head_problem
from gvm_stream.models.loading import first_line, load_base, text_model


def load_model(path: str, dtype: str, device: str, *, gradient_checkpointing: bool = False) -> PreTrainedModel:
    """Load a causal LM (a folder or hub name) with weights of `dtype` and without dropout. Raise ModelError if it
    cannot be loaded or lacks something that the learner needs. An adapter is added to the weights of its base model.

    `dtype` is a torch name, or "auto" for the type of the checkpoint. On a CPU, the weights are then mapped into
    memory, which all processes of a host share.

    The master weights should be float32: a step of AdamW with a learning rate of 1e-6 is below the resolution of
    bfloat16.
    """
    try:
        model, missing = load_base(path, dtype if dtype == "auto" else getattr(torch, dtype))
        torch.nn.Module.to(model, device)  # in place; the override of transformers is not typed
    except (OSError, ValueError, KeyError, RuntimeError, AssertionError, SafetensorError) as error:
        # A torch without CUDA raises AssertionError if it is asked for a CUDA device.
        raise ModelError(
            f"model {path!r} cannot be loaded as a causal LM in {dtype} on {device}: {first_line(error)}"
        ) from error
    if getattr(model.config, "quantization_config", None):
        raise ModelError(
            f"model {path!r} is quantised, and the learner trains whole weights: take the one it was made of"
        )
    if missing:
        raise ModelError(f"model {path!r} lacks {len(missing)} of its weights, the first of them {min(missing)!r}")
    if is_adapter(path):
        merge_adapter(model, path)
    model.train(False)
    if problem := head_problem(model):
        raise ModelError(f"model {path!r} ({type(model).__name__}) {problem}")
    model.requires_grad_(False)  # a vision tower stays as it is
    for part in (text_model(model), model.get_output_embeddings()):
        part.requires_grad_(True)
    if gradient_checkpointing:
        checkpoint_layers(model)
    return model


def checkpoint_layers(model: PreTrainedModel) -> None:
    """Have backward passes compute every layer of `model` again instead of keeping its activations.

    transformers' `activation_checkpointing_enable` does the same, but only takes effect in training mode. Here the
    modules inside the layers stay in evaluation mode, without dropout. Raise ModelError if the model has no layers that
    support this.
    """
    layers: list[Any] = [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]
    if not layers:
        raise ModelError(
            f"learner.gradient_checkpointing is of no use to {type(model).__name__}: it has no such layers"
        )
    for layer in layers:
        layer.gradient_checkpointing = True
        layer._gradient_checkpointing_func = partial(checkpoint, use_reentrant=False)
        layer.training = True


def response_states(model: PreTrainedModel, batch: MicroBatch) -> Tensor:
    """Return the last hidden states from which the response tokens of `batch` are predicted, [N, d], in the order of
    its index.

    The whole model runs its forward pass, because FSDP gathers parameters in it, but the lm_head gets no positions.
    """
    row, _, position = batch.index
    states: list[Tensor] = []
    hook = model.base_model.register_forward_hook(lambda module, inputs, output: states.append(output[0]))
    try:
        no_logits = model(input_ids=batch.tokens, use_cache=False, logits_to_keep=position[:0]).logits
    finally:
        hook.remove()
    if no_logits.requires_grad and not states[0].requires_grad:
        # The lm_head alone is trained. FSDP sums gradients only if the backward pass goes through an output.
        states[0] = states[0] + no_logits.sum()
    return states[0].flatten(0, 1).index_select(0, row * batch.tokens.shape[1] + position - 1)


def response_logprobs(model: PreTrainedModel, batch: MicroBatch, temperature: float) -> Tensor:
    """Return the log-probs of the response tokens under softmax(logits / temperature), float32 [B, T], 0 in the
    padding, in nats.

    Logits are computed for response tokens only, and never all at once (see `logprobs`).
    """
    return logprobs_and_entropies(model, batch, response_states(model, batch), temperature)[0]


def logprobs_and_entropies(
    model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float
) -> tuple[Tensor, Tensor]:
    """Return the log-probs of the response tokens, and the entropies of the distributions from which they were drawn,
    float32 [B, T] each, 0 in the padding, in nats. `states` come from `response_states`, which must run first: under
    FSDP it gathers the weight of the lm_head."""
    hidden, weight, softcap = head_of(model, states)
    logprobs, entropies = token_logprobs(hidden, weight, response_tokens(batch), temperature, softcap)
    return padded(logprobs, batch), padded(entropies, batch)


def compared_logprobs(
    model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float, others: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    """Return what `logprobs_and_entropies` returns, and the log-probs of `others`, int64 [N, K], which could have stood
    in place of the response tokens, float32 [B, T, K]."""
    tokens = torch.cat([response_tokens(batch)[:, None], others], 1)
    hidden, weight, softcap = head_of(model, states)
    logprobs, entropies = token_logprobs(hidden, weight, tokens, temperature, softcap)
    everything = padded(logprobs, batch)
    return everything[..., 0], padded(entropies, batch), everything[..., 1:]


def response_token_energies(model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float) -> Tensor:
    """Return `logprobs.token_energies` of the response tokens, float32 [B, T], 0 in the padding."""
    hidden, weight, softcap = head_of(model, states)
    return padded(token_energies(hidden, weight, response_tokens(batch), temperature, softcap), batch)


def response_energies(
    model: PreTrainedModel, batch: MicroBatch, states: Tensor, temperature: float, seed: int
) -> Tensor:
    """Return the squared norm of the gradient of every response's log-prob in the lm_head, float32 [B]. `states` come
    from `response_states`."""
    hidden, weight, softcap = head_of(model, states)
    return lm_head_energies(
        hidden,
        weight,
        response_tokens(batch),
        batch.mask.sum(1).tolist(),
        temperature=temperature,
        seed=seed,
        softcap=softcap,
    )


def lm_head_weight(model: PreTrainedModel) -> Tensor:
    """Return the weight of the lm_head, [V, d]."""
    weight: Tensor = model.get_output_embeddings().weight
    return weight


def response_tokens(batch: MicroBatch) -> Tensor:
    """Return the ids of the response tokens, int64 [N], in the order of the batch's index."""
    row, _, position = batch.index
    return batch.tokens[row, position]


def padded(values: Tensor, batch: MicroBatch) -> Tensor:
    """Return a tensor [B, T, ...], 0 in the padding, from values [N, ...] of the response tokens."""
    row, place, _ = batch.index
    return values.new_zeros((*batch.mask.shape, *values.shape[1:])).index_put((row, place), values)


def load_reference(config: Config, ranks: Ranks) -> PreTrainedModel:
    """Load `model.path` as the reference model, without gradients. It is divided among the ranks like the policy and
    computed in the same types. As long as the weights of both are equal, their log-probs are therefore equal bit for
    bit. Raise ModelError if it cannot be loaded."""
    return load_and_shard(config.model.source, config, ranks).requires_grad_(False)


def load_and_shard(path: str, config: Config, ranks: Ranks, *, gradient_checkpointing: bool = False) -> PreTrainedModel:
    """Load a model for the learner, with what is trained in float32. With several ranks, each keeps its part."""
    device, learner = config.learner.device, config.learner
    at = device if ranks.size == 1 else "cpu"
    if learner.lora_rank:
        base = base_of(config.model.source)
        model = load_model(base, config.model.dtype, at, gradient_checkpointing=gradient_checkpointing)
        add_adapter(model, learner, path if is_adapter(path) else None)
    else:
        dtype = "float32" if ranks.size == 1 or is_adapter(path) else "auto"
        model = load_model(path, dtype, at, gradient_checkpointing=gradient_checkpointing)
    return shard(model, ranks, device, config.model.dtype)
