"""Recovery from running out of memory in a pass: all ranks leave the step together, and repeat it in smaller passes."""

from __future__ import annotations

import gc
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec
import torch

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import TrainingError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.step.forward_backward import ForwardBackward

log = logging.getLogger(__name__)
T = TypeVar("T")

FILE = "pass_limit.json"
OUT_OF_MEMORY = re.compile("out of memory|MemoryError|can't allocate memory|_ALLOC_FAILED")
"""Errors of the CUDA runtime, of torch on a CPU, and of cuBLAS and cuDNN, which are plain RuntimeErrors."""


class PassLimit(msgspec.Struct, frozen=True):
    configured: int
    """`learner.micro_batch_tokens`. The limit holds until that changes."""
    tokens: int


class MemoryGuard:
    def __init__(self, passes: ForwardBackward, ranks: Ranks, folder: Path | None) -> None:
        """The lowered limit is kept in the run directory `folder`, at once, since a kill may precede a checkpoint."""
        self._passes, self._ranks, self._file = passes, ranks, folder / FILE if folder and ranks.first else None
        self._configured, lowered = passes.planner.max_tokens, 0
        with suppress(OSError, msgspec.DecodeError):
            if self._file:
                saved = msgspec.json.decode(self._file.read_bytes(), type=PassLimit)
                lowered = max(saved.tokens, 0) if saved.configured == self._configured else 0
        passes.lowered_tokens = ranks.share(lowered)

    def run(self, work: Callable[[], T]) -> T:
        """Return the result of `work`, which packs and runs passes and changes no weights. Raise TrainingError if a
        single sample does not fit."""
        cause = ""
        while True:
            try:
                with self._ranks.interruptible(_is_out_of_memory):
                    if cause:
                        self._passes.discard_gradients()
                    result = work()
                break
            except RuntimeError as error:
                if not _is_out_of_memory(error):
                    raise
                cause = str(error).partition("\n")[0][:200]
            gc.collect()  # outside the handler, whose traceback holds the activations
            torch.cuda.empty_cache()
            self._halve(cause)
        if cause:
            log.warning(
                "out of memory (%s); the step was repeated, and passes now have at most %d tokens instead of "
                "learner.micro_batch_tokens = %d",
                *(cause, self._passes.lowered_tokens, self._configured),
            )
        return result

    def _halve(self, cause: str) -> None:
        passes = self._passes
        tokens = min(max(self._ranks.gather(passes.divisible_tokens)), passes.lowered_tokens or self._configured) // 2
        if not tokens:
            if self._file:  # the remedy must not inherit these small passes
                self._file.unlink(missing_ok=True)
            raise TrainingError(
                f"the learner runs out of memory with one sample a pass ({cause}); resume with "
                "learner.gradient_checkpointing, offload_activations or offload_state, with more learner.ranks, or "
                "with fewer producer.slots if an engine shares the GPU"
            )
        passes.lowered_tokens = tokens
        if self._file:
            write_atomically(self._file, msgspec.json.encode(PassLimit(self._configured, tokens)))
        passes.reset()


def _is_out_of_memory(error: Exception) -> bool:
    return isinstance(error, torch.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and bool(OUT_OF_MEMORY.search(str(error)))
    )
