"""Disk space of a run in `run.dir`, calculated from the configuration and the size of the model."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path

from gvm_stream.config import Config
from gvm_stream.config.sampling import max_kept
from gvm_stream.stream.sizing.memory_needs import DTYPE_BYTES, Shape, state_bytes, trained_parameters

PUBLISHED = 6
"""Largest number of weight files at the same time: the newest four, the best, and one that is being evaluated."""
LENGTH_SHARE = 0.5
"""Assumed mean length of a response, as a share of `sampling.max_tokens`."""
KEPT_TOKENS = 40
"""Assumed mean number of tokens that `sampling.top_p` or `min_p` keeps at a position."""


def published_bytes(config: Config, parameters: int, trained: int, steps: int) -> int:
    """Return the size of the published and the best weights in a run of `steps` batches."""
    whole = DTYPE_BYTES[config.model.dtype] * parameters * (not config.sends_adapters)
    adapter = config.sends_adapters or bool(config.learner.lora_rank and config.stream.weights_address)
    return min(PUBLISHED, steps + 1) * (whole + 4 * trained * adapter)


def rollout_bytes(config: Config, steps: int) -> int:
    """Return the expected size of the spool, which goes back to the oldest checkpoint, and of the logged rollouts."""
    sampling, learner, allocation = config.sampling, config.learner, config.allocation
    kept = 1 + max_kept(sampling.effective.top_k) if sampling.truncates else 0
    if sampling.top_p < 1 or sampling.min_p:
        kept = min(kept, KEPT_TOKENS)
    tokens = allocation.prompts_per_step * allocation.usual_group * LENGTH_SHARE * sampling.max_tokens
    batches = min(steps, _for_resume(config) * learner.checkpoint_every + allocation.max_lag + 1)
    spool = batches * tokens * 4 * (2 + kept) * config.stream.spool
    return round(spool + min(config.run.rollouts_mib << 20, 4 * steps * tokens))


def run_bytes(config: Config, shape: Shape, steps: int, seconds: float, *, elsewhere: bool) -> int:
    """Return the greatest size of `run.dir` in a run of so many `steps` and `seconds`. If weights are published
    `elsewhere`, it has only the best, and its successor while that is copied."""
    weights = published_bytes(config, shape.parameters, trained_parameters(config, shape), 1 if elsewhere else steps)
    return (
        checkpoints_at_once(config, steps, seconds) * state_bytes(config, shape)
        + weights
        + rollout_bytes(config, steps)
    )


def checkpoints_at_once(config: Config, steps: int, seconds: float) -> int:
    """Return the greatest number of checkpoints, with the one that is being written."""
    learner = config.learner
    timed = min(3, int(seconds // (learner.checkpoint_s or math.inf)))
    regular, keep = math.ceil(steps / learner.checkpoint_every), learner.keep_checkpoints or steps
    if not learner.keep_every:
        return min(keep + 1 + min(2, timed) * (keep > 2), steps, regular + timed)
    archived = math.ceil(steps / learner.keep_every)
    others = timed + regular * (learner.checkpoint_every % learner.keep_every > 0)
    return min(min(keep + 1, archived) + min(2, others), steps)


def _for_resume(config: Config) -> int:
    """Return the number of checkpoints to which the spool goes back."""
    return 2 if config.learner.keep_every else config.learner.keep_checkpoints or 2


def checkpoint_bytes(config: Config) -> int:
    """Return the present size of the checkpoints, with the one that is being written."""
    return folder_bytes(*Path(config.run.dir, "checkpoints").glob("*step-*"))


def bytes_to_come(config: Config, parameters: int, trained: int, steps: int, *, elsewhere: bool = False) -> int:
    """Return the bytes by which the learner's `run.dir` will grow, apart from checkpoints."""
    root = Path(config.run.dir)
    weights = published_bytes(config, parameters, trained, 1 if elsewhere else steps)
    weights -= folder_bytes(root / "weights", root / "checkpoints/best")
    rollouts = rollout_bytes(config, steps) - folder_bytes(root / "allocator", root / "rollouts")
    has_allocator = (root / "prompts.msgpack").exists()
    return max(weights, 0) + max(rollouts, 0) * has_allocator


def folder_bytes(*folders: Path) -> int:
    """Return the size of the files in the folders. Hard links count once."""
    sizes = {}
    for file in (Path(at, name) for folder in folders for at, _, names in os.walk(folder) for name in names):
        with suppress(OSError):  # the allocator may have deleted it
            found = file.stat()
            sizes[found.st_ino] = found.st_size
    return sum(sizes.values())
