"""Publishes weights during training. They are copied at once; a thread then writes, checks and announces them.

If their folder is in shared memory, the file is the only copy, and every rank writes its own part of it. Engines on
the GPU of an unsharded learner then get most versions from `gpu_buffer.py`, without a whole file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.func import functional_call
from transformers import PreTrainedModel

from gvm_stream.config import Config
from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import SharedFeed, weights_of
from gvm_stream.learner.lora import adapter_file, adapter_weights, in_place_of
from gvm_stream.learner.precision.gathered_copies import gathered_copies
from gvm_stream.learner.publishing.canary_text import canary_text
from gvm_stream.learner.publishing.gpu_buffer import GpuBuffer, may_share_gpu
from gvm_stream.models.adapters import as_merged, has_adapter, iter_weights, whole
from gvm_stream.models.dtypes import has_16_bits, overflow_advice
from gvm_stream.models.loading import compute_device, skeleton
from gvm_stream.models.precision import dithered, fast_products
from gvm_stream.models.vision.hooks import layout_argument, vision_of
from gvm_stream.stream.protocol.messages import Canary, Published, TrainGroup, WeightsInfo
from gvm_stream.stream.sizing.weights_folder import file_system
from gvm_stream.stream.weights.canary import canary_logprobs, canary_rounding, canary_tokens
from gvm_stream.stream.weights.causal_lm import checkpoint_names
from gvm_stream.stream.weights.checksums import stamp
from gvm_stream.stream.weights.publish import publish, reserve
from gvm_stream.stream.weights.shared_folder import opened
from gvm_stream.stream.weights.tensor_file import TensorStream

KEEP = 4
"""Number of newest weights files that are kept: enough for a producer that is still loading an earlier one."""
ROUNDING_EVERY = 20
"""Number of versions between two choices of the canary's text, each with a measurement of its rounding."""
COARSE_ROUNDING = 0.5
"""Rounding of log-probs, in nats, above which a run in 16 bits advises float32."""


class Publisher:
    """Publishes the weights, one version at a time. Every rank has a publisher and makes the same calls."""

    def __init__(
        self,
        config: Config,
        folder: Path,
        model: PreTrainedModel,
        feed: SharedFeed,
        ranks: Ranks,
        written: Callable[[int, WeightsInfo], Published] = lambda step, info: Published(weights=info, step=step),
    ) -> None:
        """`written` is called in a thread with the number of batches and the file of every version, on rank 0, and
        returns its announcement."""
        self._written = written
        self._config, self._folder, self._model, self._feed, self._ranks = config, folder, model, feed, ranks
        self._thread = ThreadPoolExecutor(1, "publish")
        self._writing: Future[None] | None = None
        self._host: dict[str, Tensor] = {}
        """The weights that are being written. The tensors are used again, because filling memory that has been used
        before is several times as fast. They are not pinned, for which torch rounds each size up to a power of two."""
        self._skeleton = skeleton(model.config)
        """Names the weights as producers expect them, whatever checkpoint the model was loaded from."""
        self._rounding, self._merged = 0.0, not config.sends_adapters
        self._text: list[int] = []
        seen = ranks.gather(file_system(folder) == "tmpfs" and stamp(folder))
        self._in_place = all(seen) and len(set(seen)) == 1
        """True if the folder is in shared memory that all ranks see."""
        shares = self._in_place and not ranks.sharded and may_share_gpu(config, compute_device(model))
        self._gpu = GpuBuffer(config, folder, compute_device(model), feed.wake) if shares else None
        self._newest = folder if folder.is_dir() else None
        """The last file that was announced. Until then it is the folder, if that exists."""
        self.failure = ""
        """Why a version could not be written; only on rank 0. Nothing is published after that."""
        self.warning = ""
        """Advice against the run's dtype, once its rounding has been found coarse."""

    def publish(
        self,
        version: int,
        step: int,
        *,
        copy: bool = True,
        groups: Sequence[TrainGroup] = (),
        rounded: dict[str, Tensor] | None = None,
        needs_file: bool = True,
    ) -> None:
        """Begin to publish the current weights, which were trained on `step` batches, last on `groups`.

        Wait for the previous version first. Every version that is reported with a step is therefore published, and
        there is only one copy in memory. Skipping to the newest version would gain nothing when `allocation.max_lag`
        makes the sampling wait for each of them. Nothing is published while there is `trouble`.

        Without `copy`, the weights go to their file a piece at a time, before this returns. Raise ModelError if the
        model overflows in float16. `rounded` are the weights in the run's type, if the caller has them. Unless the
        version `needs_file`, it may stay on the GPU.
        """
        self.wait()
        if self._ranks.share(self.trouble()):
            return
        model, dtype = self._model, self._config.model.dtype
        weights = None if has_adapter(model) else rounded or weights_of(model, dtype)
        served = has_adapter(model) and self._config.stream.weights_address
        adapter = adapter_weights(model) if served or not self._merged else {}
        stream = partial(TensorStream.of, model, self._skeleton, getattr(torch, dtype), reproducible=bool(adapter))
        if self._gpu and (handle := self._gpu.take(version, None if needs_file else stream(weights=weights))):
            write = partial(publish, handle.as_file(), self._folder, version, "", canary=None, keep=KEEP)
            self._announce(step, write, self._canary(version, weights, groups))
            return
        if self._merged and not (copy or self._in_place):
            canary = self._canary(version, weights, groups)
            del weights
            pieces = stream()
            if self._ranks.first:
                self._announce(step, partial(self._write, version, adapter, pieces), canary)
            pieces.skip()
            return
        if self._merged and self._in_place:
            if not self._fill(version, stream(weights=weights)):
                return
        elif self._merged:
            merged = iter_weights(model, getattr(torch, dtype), reproducible=bool(adapter))
            self._copy(weights.items() if weights else merged)
        file = self._thread.submit(self._write, version, adapter) if self._ranks.first else None
        canary = self._canary(version, weights, groups)  # while the thread takes the checksum
        if file:
            self._writing = self._thread.submit(self._announce, step, file.result, canary)
        if not copy:
            self.wait()

    def wait(self) -> None:
        """Wait until the last version has been announced, or has failed."""
        if self._writing:
            writing, self._writing = self._writing, None
            writing.result()

    def trouble(self) -> str:
        """Return why engines cannot get the newest weights, or an empty string. Only rank 0 knows."""
        gone = self._ranks.first and self._newest and not os.path.exists(self._newest)
        return self.failure or (f"{self._newest} has been deleted" if gone else "")

    def is_file_missing(self) -> bool:
        """Return whether the newest weights are on the GPU alone, and a producer needs them in a file."""
        return bool(self._gpu and self._gpu.is_file_missing())

    def release(self) -> None:
        """Free the copy of the weights, once it is written."""
        self.wait()
        self._host = {}

    def close(self) -> None:
        self._thread.shutdown()
        if self._gpu:
            self._gpu.close()

    def _fill(self, version: int, stream: TensorStream) -> bool:
        """Return False on all ranks if one of them cannot write to the file."""
        ranks, path, failure = self._ranks, None, ""
        try:
            path = reserve(self._folder, version, stream.layout()[2], KEEP) if ranks.first else None
        except WeightsError as error:
            self.failure = str(error)
        if not (path := ranks.share(path)):
            return False
        with ExitStack() as stack:
            try:
                descriptor = stack.enter_context(opened(path, os.O_RDWR))
            except OSError as error:
                failure = f"weights of version {version} cannot be written to {path}: {error.strerror}"
            self.failure = max(ranks.gather(failure))
            if not self.failure:
                stream.fill(descriptor, first=ranks.first)
                ranks.gather(None)  # all parts are there
        return not self.failure

    def _copy(self, parts: Iterable[tuple[str, Tensor]]) -> None:
        for name, part in parts:
            tensor = whole(part)
            if self._ranks.first:
                if name not in self._host:
                    self._host[name] = torch.empty(tensor.shape, dtype=tensor.dtype)
                self._host[name].copy_(tensor)

    def _canary(self, version: int, weights: dict[str, Tensor] | None, groups: Sequence[TrainGroup]) -> Canary:
        model, dtype = self._model, self._config.model.dtype
        if groups and (not self._text or version % ROUNDING_EVERY == 0):
            self._text, self._rounding = canary_text(groups, model), 0.0
        with fast_products(compute_device(model), dtype, model):
            if not self._rounding or version % ROUNDING_EVERY == 0:
                self._rounding = self._ranks.share(rounding_of(model, weights, merged=self._merged, text=self._text))
                self.warning = self.warning or rounding_warning(dtype, self._rounding)
            canary = canary_of(model, weights, self._rounding, merged=self._merged, text=self._text)
        finite = bool(np.isfinite(np.frombuffer(canary.logprobs, "<f4")).all())
        if (advice := overflow_advice(dtype)) and not self._ranks.share(finite):  # engines would only quarantine it
            raise ModelError(f"the learner's log-probs of a short text are not finite in version {version}{advice}")
        return replace(
            canary, adapter=not self._merged, dtype=dtype, device=torch.device(self._config.learner.device).type
        )

    def _write(self, version: int, adapter: dict[str, Tensor], stream: TensorStream | None = None) -> WeightsInfo:
        address = self._config.stream.weights_address
        factors = adapter_file(self._model, adapter) if adapter else b""
        with self._feed.busy():
            if not self._merged:
                return publish(factors, self._folder, version, address, canary=None, keep=KEEP)
            weights = None if self._in_place else stream or checkpoint_names(self._skeleton, self._host)
            return publish(weights, self._folder, version, address, canary=None, keep=KEEP, adapter=factors)

    def _announce(self, step: int, file: Callable[[], WeightsInfo], canary: Canary) -> None:
        try:
            info = replace(file(), canary=canary)
        except WeightsError as error:
            self.failure = str(error)
            self._feed.wake()  # the main thread may be waiting for a batch that needs these weights
        except Exception:
            self._feed.interrupt()
            raise
        else:
            self._newest = Path(info.path)
            self._feed.post(self._written(step, info))


def canary_of(
    model: PreTrainedModel,
    weights: dict[str, Tensor] | None,
    rounding: float = 0.0,
    *,
    merged: bool = True,
    text: Sequence[int] = (),
) -> Canary:
    """Return the canary of `weights`, which are the weights of `model` as they are published
    (`distributed.weights_of`), or None if the model has them in that type itself. Unless `merged`, its adapter
    is computed beside the frozen weights. Its tokens begin with `text`. All ranks must take part."""
    tokens = _tokens(model, text)
    logprobs = canary_logprobs(partial(_forward, model, weights, merged), tokens.to(compute_device(model))).cpu()
    return Canary(tokens=tokens.numpy().astype("<i4").tobytes(), logprobs=logprobs.numpy().tobytes(), rounding=rounding)


def rounding_of(
    model: PreTrainedModel, weights: dict[str, Tensor] | None, *, merged: bool = True, text: Sequence[int] = ()
) -> float:
    """Return `Canary.rounding`. The arguments are those of `canary_of`. It is at least that of random tokens, because a
    `text` may have too few uncertain tokens for a measurement that lasts."""
    forward, device = partial(_forward, model, weights, merged), compute_device(model)
    with dithered(model, first_row=1):
        return max(canary_rounding(forward, _tokens(model, one).to(device)) for one in ([(), text] if text else [()]))


def rounding_warning(dtype: str, rounding: float) -> str:
    """Return advice if `rounding` is large enough to disturb training, or else an empty string."""
    if not has_16_bits(dtype) or rounding <= COARSE_ROUNDING:
        return ""
    return (
        f'model.dtype = "{dtype}" rounds the log-probs of this model by {rounding:.2g} nats, which distorts sampling '
        'and importance weights, and can hide wrong weights; "float32" avoids that'
    )


def _tokens(model: PreTrainedModel, text: Sequence[int]) -> Tensor:
    vision = vision_of(model)
    return canary_tokens(model.config.get_text_config().vocab_size, vision.images if vision else None, text)


def _forward(model: PreTrainedModel, weights: dict[str, Tensor] | None, merged: bool, **inputs: Any) -> object:  # noqa: ANN401
    """Compute as an engine does."""
    inputs |= layout_argument(model, inputs["input_ids"])
    with torch.compiler.set_stance("force_eager"):  # other weights would be compiled again
        if weights is not None and not isinstance(model, FSDPModule):
            return functional_call(model, in_place_of(model, weights) if has_adapter(model) else weights, (), inputs)
        copies: dict[Tensor, Tensor] = {}
        if weights:
            copies = {master: weights[name] for name, master in model.named_parameters()}
        with as_merged(model) if merged else nullcontext(), gathered_copies(model, copies):
            output = model(**inputs)
    if isinstance(model, FSDPModule):
        model.reshard()  # because no backward pass follows
    return output
