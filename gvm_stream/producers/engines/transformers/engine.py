"""Continuous batching for any causal LM of the transformers library.

Running requests occupy rows 0 .. n - 1 without gaps. When some end, the last rows move into their places; when enough
rows are free, waiting requests are appended. A runner computes their logits: `slots.py` where it can, and
`cohorts.py` for sliding windows, linear attention and convolutions.

A step prefills up to a budget (chunked prefill) and then decodes the rows that are ready. No row moves while a prefill
is unfinished: a request that ends meanwhile is returned at once, and its row is freed afterwards.

It exists beside the library's own continuous batching, which knows no policy versions, because a producer needs the
version of every token and must be able to compute running requests again after a weight update.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from transformers.modeling_layers import GradientCheckpointingLayer

from gvm_stream.errors import DataError, ModelError
from gvm_stream.models.loading import text_model
from gvm_stream.models.precision import fast_products
from gvm_stream.models.vision.hooks import hook_images, layout_argument, vision_of
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, EngineLoad, Float32, Int32, Request
from gvm_stream.producers.engines.budget import step_tokens
from gvm_stream.producers.engines.requests import QueuedEngine, Running, without_tokens
from gvm_stream.producers.engines.transformers.cohorts import FILL_TOKENS as FILL_TOKENS
from gvm_stream.producers.engines.transformers.cohorts import CohortRunner
from gvm_stream.producers.engines.transformers.row_table import RowTable
from gvm_stream.producers.engines.transformers.sampling import sample_tokens
from gvm_stream.producers.engines.transformers.slots import SlotRunner, attends_to_all
from gvm_stream.weights.canary import canary_logprobs
from gvm_stream.weights.causal_lm import copy_weights, load_causal_lm

REFILL_SHARE = 1 / 16
"""Free rows are filled as soon as this share of all slots can be filled, so that prefill runs in batches."""
REFILL_STEPS = 4
"""Free rows are filled at the latest after this many steps with a free row and a waiting request."""


class TransformersEngine(QueuedEngine):
    def __init__(
        self,
        model_path: str,
        *,
        slots: int,
        max_length: int,
        end_tokens: Sequence[int],
        dtype: str,
        device: str,
        kv_policy: Literal["recompute", "keep"],
        seed: int,
        version: int = 0,
        images: PromptImages | None = None,
    ) -> None:
        torch_device = torch.device(device)
        model = load_causal_lm(model_path, dtype=getattr(torch, dtype), device=torch_device, max_length=max_length)
        vocabulary = model.get_input_embeddings().get_parameter("weight").shape[0]
        super().__init__(slots, max_length, vocabulary, kv_policy, version)
        self._model, self._generator = model, torch.Generator(torch_device).manual_seed(seed)
        hook_images(model, images)
        self._images, self._vision = images, vision_of(model)
        if self._vision:
            self._vision.encoder.update()
        self._running: list[Running] = []
        self._steps_held = 0
        self._budget = step_tokens(sum(one.numel() for one in text_model(model).parameters()), torch_device.type)
        self._prefill: Iterator[float] | None = None
        """The remaining passes for the rows from `_ready` on."""
        self._ready = 0
        self._gone: dict[int, str] = {}
        """Row -> how its request ended, for the rows that are not freed yet."""
        for module in model.modules():
            if module is model.get_input_embeddings() or isinstance(module, GradientCheckpointingLayer):
                module.register_forward_hook(partial(_note_activity, weakref.ref(self)))

        self._rows = RowTable(slots, max_length, torch_device)
        self._runner = (SlotRunner if attends_to_all(model, max_length) else CohortRunner)(model, self._rows)
        # oneDNN would slow down sdpa with a single query, which only the other runners call.
        fast = dtype == "float32" and self._runner.shares
        self._fast_products = partial(fast_products, torch_device, dtype, model) if fast else nullcontext
        self._end_set = self._stop_set = frozenset(end_tokens)
        self._stop_tokens = self._rows.index(sorted(self._stop_set))
        """The end tokens, and all others at which any request has wanted to stop."""

    @property
    def prefilling(self) -> bool:
        return self._prefill is not None

    @torch.inference_mode()
    def abort(self, ids: list[int]) -> None:
        wanted = set(ids)
        self._abort_waiting([request_id for request_id in self._waiting if request_id in wanted])
        rows = [row for row, running, _ in self._live() if running.request.id in wanted] if wanted else []
        if rows:
            self._retire(rows, aborted=True)
        if self._prefill and all(row in self._gone for row in range(self._ready, len(self._running))):
            self._abandon_prefill()

    @torch.inference_mode()
    def step(self) -> list[Completion]:
        with self._fast_products():
            if not self._prefill:
                self._admit()
            self._continue_prefill()
            if any(row not in self._gone for row in range(self._ready)):
                self._decode()
        ended, self._ended = self._ended, []
        return ended

    def has_work(self) -> bool:
        return bool(self._waiting or self._running or self._ended)

    def progress(self) -> dict[int, int]:
        return dict.fromkeys(self._waiting, 0) | {running.request.id: tokens for _, running, tokens in self._live()}

    @torch.inference_mode()
    def load_weights(self, path: Path, version: int) -> None:
        copy_weights(self._model, path)
        if self._vision:
            self._vision.encoder.update()
        self.version = version
        if self._prefill:
            self._abandon_prefill()
        for _, running, tokens in self._live():
            if running.versions[-1][0] != version:
                running.versions.append((version, tokens))
        self._runner.update(recompute=self._recompute)
        if self._recompute and self._running:
            self._ready, self._prefill = 0, self._runner.admit(range(len(self._running)), self._budget)
            with self._fast_products():
                self._continue_prefill()

    def load(self) -> EngineLoad:
        running = len(self._running) - len(self._gone)
        return EngineLoad(running=running, waiting=len(self._waiting), cache_used=running / self._slots, preemptions=0)

    def score(self, tokens: Int32) -> Float32:
        ids = self._rows.index(tokens.tolist())
        model = partial(self._model, **layout_argument(self._model, [ids]))
        with self._fast_products():
            logprobs: Float32 = canary_logprobs(model, ids).cpu().numpy()
        return logprobs[None]

    def close(self) -> None:
        for requests in (self._waiting, self._running, self._ended, self._gone):
            requests.clear()
        self._ready, self._prefill = 0, None
        self._runner.close()

    def _live(self) -> Iterator[tuple[int, Running, int]]:
        """Yield the rows whose requests have not ended, each with its request and its number of sampled tokens."""
        for row, (running, length) in enumerate(
            zip(self._running, self._rows.lengths(len(self._running)), strict=True)
        ):
            if row not in self._gone:
                yield row, running, length - running.prompt_length

    def _admit(self) -> None:
        first = len(self._running)
        count = min(self._slots - first, len(self._waiting))
        if count == 0:
            return
        self._steps_held += 1
        patience = self._runner.patience
        if first > 0 and count < patience * REFILL_SHARE * self._slots and self._steps_held < patience * REFILL_STEPS:
            return
        self._steps_held = 0
        if not (requests := self._take_waiting(count)):
            return
        count = len(requests)
        self._running.extend(Running(request, [(self.version, 0)]) for request in requests)
        self._rows.write(first, requests)
        if self._vision:
            shifts = [self._vision.layouts.shift(request.prompt_tokens) for request in requests]
            self._rows.shift[first : first + count] = self._rows.index(shifts)
        self._prefill = self._runner.admit(range(first, first + count), self._budget)
        if stops := {token for request in requests for token in request.stop_token_ids} - self._stop_set:
            self._stop_set |= stops
            self._stop_tokens = self._rows.index(sorted(self._stop_set))

    def _take_waiting(self, count: int) -> list[Request]:
        """Take up to `count` requests from the queue. They get their first tokens together, so the work that the others
        add to that of the first is limited."""
        taken: list[Request] = []
        room: float = max(self._budget, self._runner.admitted_tokens)
        for request in list(islice(self._waiting.values(), count)):
            try:
                if self._vision:
                    self._vision.layouts.of(request.prompt_tokens)  # reads its images
            except (DataError, ModelError) as error:
                self._ended.append(without_tokens(request, "error", f"request {request.id}: {error}"))
            else:
                if taken and (room := room - self._work(request.prompt_tokens, taken[-1].prompt_tokens)) < 0:
                    break
                taken.append(request)
            del self._waiting[request.id]
        return taken

    def _work(self, prompt: Int32, previous: Int32) -> float:
        """Return the work in tokens that a prompt adds to that of the `previous` one."""
        new = self._runner.new_tokens(prompt, previous)
        return len(new) + (self._vision.encoder.work(np.setdiff1d(new, previous)) if self._vision else 0)

    def _continue_prefill(self) -> None:
        """Run passes until the budget of a step is spent or the prefill is done."""
        if self._prefill and all(spent < self._budget for spent in accumulate(self._prefill)):
            self._prefill, self.prefilled_tokens = None, self._runner.prefilled_tokens
            self._free_rows()

    def _abandon_prefill(self) -> None:
        """End the prefill, and put its requests that have no token back at the head of the queue."""
        back = {row: running.request for row, running, tokens in self._live() if not tokens}
        self._waiting = {request.id: request for request in back.values()} | self._waiting
        self._gone |= dict.fromkeys(back, "abort")
        self._prefill = None
        self._runner.update(recompute=False)
        self._free_rows()

    def _decode(self) -> None:
        """Sample one token for every row that is ready, and retire the rows that end with it."""
        n = self._ready
        gone = [row for row in self._gone if row < n]
        tokens, length = self._rows.tokens[:n], self._rows.length[:n]
        top_p = [running.request.top_p for running in self._running[:n]]
        nucleus = self._rows.temperature.new_tensor(top_p) if min(top_p) < 1 else None  # it sorts the vocabulary
        token, logprob = sample_tokens(self._runner.logits(n), self._rows.temperature[:n], self._generator, nucleus)
        column = length[:, None]
        if gone:  # these rows may be full, and must not grow
            column = column.clamp(max=self._max_length - 1)
            logprob[gone] = torch.nan
        tokens.scatter_(1, column, token[:, None])
        self._rows.logprobs[:n].scatter_(1, column, logprob[:, None])
        # A row whose logits are not finite does not grow; `_retire` recognises it by its length.
        sampled = logprob.isfinite()
        length += sampled
        over = (length >= self._rows.limit[:n]) | ~sampled
        self.generated_tokens += n - len(gone)
        rows = (over | (token[:, None] == self._stop_tokens).any(dim=1)).nonzero()[:, 0].tolist()
        if self._stop_set != self._end_set:
            rows = [row for row in rows if over[row] or self._stops(row, int(token[row]))]
        if rows := [row for row in rows if row not in self._gone]:
            self._retire(rows)

    def _stops(self, row: int, token: int) -> bool:
        return token in self._end_set or token in self._running[row].request.stop_token_ids

    def _retire(self, rows: list[int], aborted: bool = False) -> None:
        """End the requests in `rows` and free these, unless a prefill is unfinished."""
        for row, (tokens, logprobs) in zip(rows, self._rows.read(rows), strict=True):
            running = self._running[row]
            sampled = len(tokens) - running.prompt_length
            finish, error = "length", ""
            if aborted:
                finish = "abort"
            elif sampled and self._stops(row, int(tokens[-1])):
                finish = "stop"
            elif sampled < running.request.max_tokens:
                finish = "error"
                error = (
                    f"request {running.request.id}: the logits of response token {sampled} under policy version "
                    f"{self.version} are not finite"
                )
                self.generated_tokens -= 1
            self._gone[row] = finish
            self._ended.append(running.complete(tokens, logprobs, finish, error))
        if not self._prefill:
            self._free_rows()

    def _free_rows(self) -> None:
        """Remove the rows whose requests have ended. All others are ready."""
        if rows := sorted(self._gone):
            broken = [row for row in rows if self._gone[row] == "error"]
            kept = [row for row in rows if self._running[row].request.keep_prompt and row not in broken]
            if kept:
                self._runner.keep({row: self._running[row].prompt_length for row in kept}, rows)
            self._runner.remove(rows, broken, self._close_gaps(rows))
        self._ready, self._gone = len(self._running), {}

    def _close_gaps(self, gone: list[int]) -> dict[int, int]:
        """Move the last rows into the places of those that are gone, and return their new places."""
        left = len(self._running) - len(gone)
        holes = [row for row in gone if row < left]
        moved = dict(zip(sorted(set(range(left, len(self._running))) - set(gone)), holes, strict=True))
        if moved:
            self._rows.move(self._rows.index(list(moved)), self._rows.index(holes))
        for source, target in moved.items():
            self._running[target] = self._running[source]
        del self._running[left:]
        return moved


def _note_activity(reference: weakref.ref[TransformersEngine], *_: object) -> None:
    """A forward hook. With a strong reference, the model's memory would be freed only by the garbage collector."""
    if engine := reference():
        engine.activity += 1
