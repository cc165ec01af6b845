"""Keeps the memory of a run on a CPU in proportion to its model, whatever the lengths of prompts and responses.

The limits do not depend on the machine's memory, so a configuration does the same everywhere.
"""

from __future__ import annotations

from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.training import sharing_tokens
from gvm_stream.stream.sizing.memory_needs import DTYPE_BYTES, Shape, cache_bytes, layer_bytes

ACTIVATION_BYTES = 8
"""Bytes of activations for each parameter: half of what its weight, gradient and moments take."""
CACHE_BYTES = 20
"""Bytes of the transformers engine's key-value cache for each parameter, if all rows have the full length."""
SMALL = 1 << 27
"""Number of parameters below which a model gets the memory of one with so many."""
TOKEN_STEP, MIN_SLOTS = 128, 8


def fit_to_cpu(draft: Draft, shape: Shape) -> None:
    parameters = max(shape.parameters, SMALL)
    _limit_activations(draft, shape, ACTIVATION_BYTES * parameters)
    _limit_slots(draft, shape, CACHE_BYTES * parameters)


def _limit_activations(draft: Draft, shape: Shape, limit: int) -> None:
    """Make passes shorter, which costs little on a CPU. Those that cannot be shorter recompute some layers."""
    config = draft.config()
    if config.learner.gradient_checkpointing:
        return
    per_token = shape.layers * layer_bytes(shape, low=DTYPE_BYTES[config.model.dtype] == 2)
    fitting = max(1, limit // per_token // TOKEN_STEP) * TOKEN_STEP
    reason = f"the activations of {fitting:,} tokens take {fitting * per_token / 2**30:.1f} GiB"
    tokens = max(fitting, sharing_tokens(config))
    if tokens < config.learner.micro_batch_tokens and "learner.micro_batch_tokens" not in draft.fixed:
        draft.revise("learner.micro_batch_tokens", tokens, reason if tokens == fitting else "responses share a prompt")
    if max(draft.config().learner.micro_batch_tokens, config.max_length) > fitting:
        draft.decide("learner.recompute_above_tokens", fitting, f"{reason}; 0 is faster and takes more")


def _limit_slots(draft: Draft, shape: Shape, limit: int) -> None:
    config = draft.config()
    if config.producer.engine != "transformers" or "producer.slots" in draft.fixed:
        return
    row = cache_bytes(config, shape, config.max_length)
    slots = max(MIN_SLOTS, limit // row)
    if slots < config.producer.slots:
        draft.revise("producer.slots", slots, f"responses at the same time; each may cache {row / 2**20:.0f} MiB")
