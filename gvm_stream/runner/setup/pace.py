"""Decides from the calculated time of a batch on GPUs how often to publish and to save, whether caches are kept, and
whether layers are compiled."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gvm_stream.common.gpu_info import BFLOAT16, Gpu
from gvm_stream.config import Config
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.timing import BatchSeconds, shares_gpus
from gvm_stream.runner.gpus.updates import UpdateSeconds
from gvm_stream.runner.setup.batch_and_lag import LAG, greatest_lag, learning_time
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.workload import estimate_workload
from gvm_stream.stream.sizing.memory_needs import Shape
from gvm_stream.stream.sizing.weights_folder import SharedMemory

UPDATE_SHARE = 0.05
"""Share of the time that weight updates may take, and so may recomputing the caches."""
SAMPLING_LAG = 2
"""Batches of the lag that must be left for sampling with the last version before an update."""
MIN_UPDATES = 12
"""Fewest weight updates of a run that does not publish every batch."""
COMPILE_FROM_S = 30.0
"""Seconds of training in a run from which compiling its layers pays."""


def decide_pace(draft: Draft, shape: Shape, gpus: Sequence[Gpu], host: SharedMemory, prompts: int) -> float:
    """Revise a run that has been fitted to `gpus` on this `host`, and return its seconds per batch. `prompts` is
    the number of training prompts."""
    config = draft.config()
    on, shared = (config, shape, gpus[0]), shares_gpus(config, len(gpus))
    batch, update = BatchSeconds.of(*on, shared=shared), UpdateSeconds.of(*on, host, shared=shared)
    batch_s = batch.total
    if (batches := math.ceil(config.learner.checkpoint_s / batch_s)) > config.learner.checkpoint_every:
        draft.decide("learner.checkpoint_every", batches, "so that learner.checkpoint_s sets the interval")
    steps = estimate_workload(
        config, prompts=prompts, prompt_tokens=0, size=shape.parameters, gpu=True, batch_s=batch_s
    ).steps
    if steps * batch.training >= COMPILE_FROM_S and _compiles_once(config, shape, gpus[0]):
        draft.decide("learner.compile", True, "the run is long enough to repay compiling the layers")
    if not config.allocation.max_lag:
        return batch_s
    own_engine = config.producer.engine in ("vllm", "transformers")  # a server must have been started for it
    if own_engine and update.recompute > UPDATE_SHARE * batch_s:
        reason = f"recomputing the caches would add {update.recompute:.1f} s to a batch of {batch_s:.1f} s; calculated"
        draft.decide("producer.kv_policy", "keep", reason)
    if "learner.publish_every" not in draft:
        _decide_publishing(draft, update, batch_s, most=steps // MIN_UPDATES)
    return batch_s


def _compiles_once(config: Config, shape: Shape, gpu: Gpu) -> bool:
    """Return whether all passes of the run take packed attention, in layers that nothing else wraps."""
    learner = config.learner
    packed = shape.packs and learner.prefix_trees and learner.attention in ("auto", "sdpa")
    has_kernel = learner.device != "cpu" and gpu.capability >= BFLOAT16 and has_16_bits(config.model.dtype)
    wrapped = config.model.quantized or config.data.images or learner.offload_state or learner.ranks > 1
    return packed and has_kernel and not (wrapped or learner.teacher or config.run.methods)


def _decide_publishing(draft: Draft, update: UpdateSeconds, batch_s: float, most: int) -> None:
    """Publish less often if updates take long, with at `most` so many batches between two. That needs a longer lag,
    which has to pay."""
    config, lag_is_given = draft.config(), LAG in draft.fixed
    lag, stall = config.allocation.max_lag, update.stall(config)
    longest_lag = lag if lag_is_given else max(lag, greatest_lag(config))
    wanted = math.ceil(max(stall / UPDATE_SHARE, update.background) / batch_s)

    def lag_for(every: int) -> int:
        if lag_is_given or every == 1:
            return lag
        return min(longest_lag, max(lag, 1 + SAMPLING_LAG) + every - 1)

    def time_for(every: int) -> float:
        seconds = update.added_to(batch_s, changed(config, {"learner.publish_every": every}))
        return learning_time(seconds, lag_for(every))

    every = min(range(1, min(wanted, longest_lag - SAMPLING_LAG, most) + 1), key=time_for, default=1)
    if every > 1:
        reason = f"an update stops the run for {stall:.1f} s, and a batch takes {batch_s:.1f} s; calculated"
        draft.decide("learner.publish_every", every, reason)
        if not lag_is_given:
            reason = "batches between two updates, and while the longest response is generated"
            draft.revise(LAG, lag_for(every), reason)
