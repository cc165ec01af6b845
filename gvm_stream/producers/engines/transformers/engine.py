"""Continuous batching for any causal LM of the transformers library.

Running requests occupy rows 0 .. n - 1 without gaps. When some end, the last rows move into their places; when enough
slots are free, waiting requests are appended. A runner computes their logits: `slots.py` where it can, and
`cohorts.py` for sliding windows, linear attention and convolutions. With the former, requests that have begun alike
share a row (`branches.py`). Each still counts for a slot, so there is always a row for it to part into.

A step prefills up to a budget (chunked prefill) and then decodes the rows that are ready. No row moves while a prefill
is unfinished: a request that ends meanwhile is returned at once, and its row is freed afterwards.

It exists beside the library's own continuous batching, which knows no policy versions, because a producer needs the
version of every token and must be able to compute running requests again after a weight update.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from transformers.modeling_layers import GradientCheckpointingLayer

from gvm_stream.errors import DataError, ModelError
from gvm_stream.models.dtypes import overflow_advice
from gvm_stream.models.loading import text_model
from gvm_stream.models.precision import fast_products
from gvm_stream.models.vision.hooks import hook_images, layout_argument, vision_of
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, EngineLoad, Float32, Int32, Request
from gvm_stream.producers.engines.prefill_budget import step_tokens
from gvm_stream.producers.engines.requests import QueuedEngine, Running, completion_of, without_tokens
from gvm_stream.producers.engines.transformers.branches import Branch, split
from gvm_stream.producers.engines.transformers.cohorts import CohortRunner
from gvm_stream.producers.engines.transformers.draws import DrawCache, kept_along, sampling_key
from gvm_stream.producers.engines.transformers.few_rows import block_linear_layers
from gvm_stream.producers.engines.transformers.row_table import RowTable
from gvm_stream.producers.engines.transformers.sampling import draw_tokens
from gvm_stream.producers.engines.transformers.slots import SlotRunner, attends_to_all
from gvm_stream.producers.engines.transformers.truncation import truncate
from gvm_stream.stream.weights.adapter_file import AdapterLoader
from gvm_stream.stream.weights.canary import canary_logprobs
from gvm_stream.stream.weights.causal_lm import copy_weights, load_causal_lm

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
        adapters: bool = False,
        quantization: str = "",
    ) -> None:
        """With `adapters`, the files of updates are LoRA adapters. A model with a `quantization` takes only those."""
        torch_device = torch.device(device)
        model = load_causal_lm(
            model_path,
            dtype=getattr(torch, dtype),
            device=torch_device,
            max_length=max_length,
            quantization=quantization,
        )
        self._load = AdapterLoader(model).load if adapters or quantization else partial(copy_weights, model)
        vocabulary = model.get_input_embeddings().get_parameter("weight").shape[0]
        super().__init__(slots, max_length, vocabulary, kv_policy, version)
        self._model, self._generator = model, torch.Generator(torch_device).manual_seed(seed)
        hook_images(model, images)
        block_linear_layers(model)
        self._images, self._vision = images, vision_of(model)
        if self._vision:
            self._vision.encoder.update()
        self._running: list[Branch] = []
        self._draws, self.decoded_tokens = DrawCache(), 0
        self._steps_held = 0
        self._budget = step_tokens(sum(one.numel() for one in text_model(model).parameters()), torch_device.type)
        self._prefill: Iterator[float] | None = None
        """The remaining passes for the rows from `_ready` on."""
        self._ready = 0
        self._drawn = False
        """True if rows of that prefill have begun with cached draws."""
        self._gone: dict[int, str] = {}
        """Row -> how its requests ended, for the rows that are not freed yet."""
        for module in model.modules():
            if module is model.get_input_embeddings() or isinstance(module, GradientCheckpointingLayer):
                module.register_forward_hook(partial(_note_activity, weakref.ref(self)))

        self._rows = RowTable(slots, max_length, torch_device)
        self._runner = (SlotRunner if attends_to_all(model, max_length) else CohortRunner)(model, self._rows)
        self._tree = self._runner if isinstance(self._runner, SlotRunner) else None
        """The runner, if it can copy rows."""
        # oneDNN would slow down sdpa with a single query, which only the other runners call.
        fast = dtype == "float32" and self._runner.shares
        self._fast_products = partial(fast_products, torch_device, dtype, model) if fast else nullcontext
        self._dtype = dtype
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
        if rows := [row for row, branch in enumerate(self._running) if any(one.id in wanted for one in branch.members)]:
            self._retire(rows, aborted=wanted)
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
        running = {one.id: tokens for _, branch, tokens in self._live() for one in branch.members}
        return dict.fromkeys(self._waiting, 0) | running

    def tokens_from(self, starts: Mapping[int, int]) -> dict[int, list[int]]:
        parts = {
            one.id: (row, range(branch.prompt_length + starts[one.id], branch.prompt_length + tokens))
            for row, branch, tokens in self._live()
            for one in branch.members
            if one.id in starts
        }
        return dict(zip(parts, self._rows.tokens_at([*parts.values()]), strict=True))

    @torch.inference_mode()
    def load_weights(self, path: Path, version: int) -> None:
        while self._prefill and self._drawn and not self._recompute:  # tokens need the keys and values of their version
            with self._fast_products():
                self._continue_prefill()
        self._load(path)
        self._forget_draws()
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
        running = self._requests()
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
        self._forget_draws()
        self._runner.close()

    def _requests(self) -> int:
        return sum(len(branch.members) for branch in self._running)

    def _forget_draws(self) -> None:
        self._draws = DrawCache()
        for branch in self._running:
            branch.root = branch.node = None

    def _live(self) -> Iterator[tuple[int, Branch, int]]:
        """Yield the rows whose requests have not ended, each with its branch and its number of sampled tokens."""
        for row, (running, length) in enumerate(
            zip(self._running, self._rows.lengths(len(self._running)), strict=True)
        ):
            if row not in self._gone:
                yield row, running, length - running.prompt_length

    def _admit(self) -> None:
        first = len(self._running)
        if not (self._waiting and (count := min(self._slots - self._requests(), len(self._waiting)))):
            return
        self._steps_held += 1
        patience = self._runner.patience
        if first > 0 and count < patience * REFILL_SHARE * self._slots and self._steps_held < patience * REFILL_STEPS:
            return
        self._steps_held = 0
        if not (new := self._branches(self._take_waiting(count))):
            return
        count, requests = len(new), [branch.request for branch in new]
        roots = {branch.root for branch in new if branch.cached}
        related = {row: one.prompt_length + one.cached for row, one in enumerate(self._running) if one.root in roots}
        if self._tree and related:
            self._tree.offer(related)
        self._running, self._drawn = [*self._running, *new], bool(roots)
        self._rows.write(first, requests)
        for row, (tokens, logprobs) in enumerate(new.values(), first):
            if tokens:
                self._rows.extend(row, tokens, logprobs)
        if self._vision:
            shifts = [self._vision.layouts.shift(request.prompt_tokens) for request in requests]
            self._rows.shift[first : first + count] = self._rows.index(shifts)
        self._prefill = self._runner.admit(range(first, first + count), self._budget)
        if stops := {token for request in requests for token in request.stop_token_ids} - self._stop_set:
            self._stop_set |= stops
            self._stop_tokens = self._rows.index(sorted(self._stop_set))

    def _branches(self, requests: list[Request]) -> dict[Branch, tuple[list[int], list[float]]]:
        """Give requests their cached draws. Some end with them, and some catch up with a row and join it. Return the
        branches of the others, with their tokens and log-probs."""
        if not self._tree:
            return {Branch(request, [request], [(self.version, 0)]): ([], []) for request in requests}
        if self._draws.full:
            self._forget_draws()
        new, at = {}, {branch.node: branch for branch in self._running}
        for request in requests:
            root = self._draws.root(request)
            tokens, logprobs, node = self._draws.draw(root, partial(self._finish, request))
            self.generated_tokens += len(tokens)
            kept = kept_along(root, tokens)
            if finish := self._finish(request, tokens):
                spans = ((self.version, 0, len(tokens)),)
                self._ended.append(completion_of(request, tokens, logprobs, spans, finish, "", kept))
            elif node and node in at:
                at[node].members.append(request)
            else:
                at[node] = Branch(request, [request], [(self.version, 0)], root, node, len(tokens), kept)
                new[at[node]] = tokens, logprobs
        for branch in new:
            if branch.root and branch.root.requests == 1 and not self._wanted_again(branch):
                branch.node = None  # single rollouts do not pay for the cache
        return new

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
        back = {row: branch.members for row, branch, tokens in self._live() if not tokens}
        self._waiting = {request.id: request for members in back.values() for request in members} | self._waiting
        self._gone |= dict.fromkeys(back, "abort")
        self._prefill = None
        self._runner.update(recompute=False)
        self._free_rows()

    def _decode(self) -> None:
        """Sample one token for every request that is ready, and retire the rows that end with it."""
        n, table = self._ready, self._rows
        ready = self._running[:n]
        logits = self._runner.logits(n)
        if truncated := {row: branch.request for row, branch in enumerate(ready) if branch.request.top_k}:
            logits, kept = truncate(logits, truncated)
            for row, request in truncated.items():
                if request.wants_kept:
                    ready[row].kept.append(kept[row])
        top_p = [1.0 if branch.request.top_k else branch.request.top_p for branch in ready]
        nucleus = table.temperature.new_tensor(top_p) if min(top_p) < 1 else None  # it sorts the vocabulary
        draws = max(branch.draws for branch in ready)
        tokens, logprobs = draw_tokens(logits, table.temperature[:n], self._generator, nucleus, draws)
        rows = [row for row in range(n) if row not in self._gone]
        self.generated_tokens += sum(len(branch.members) for branch in ready)
        self.decoded_tokens += len(rows)
        forks = split(ready, tokens, logprobs, self._draws) if draws > 1 else {}
        sources, targets = (
            [row for row, _ in forks.values()],
            range(len(self._running), len(self._running) + len(forks)),
        )
        if self._tree and forks:
            table.move(table.index(sources), table.index(targets))
            self._tree.fork(sources)
            self._running += forks
            self._ready += 0 if self._prefill else len(forks)
        drawn = table.index(rows + sources), table.index([0] * len(rows) + [column for _, column in forks.values()])
        self._append([*rows, *targets], tokens[drawn], logprobs[drawn])

    def _append(self, rows: list[int], token: Tensor, logprob: Tensor) -> None:
        """Add a token to each of `rows`. One whose logits are not finite does not grow, by which `_retire` knows it."""
        table, index, sampled = self._rows, self._rows.index(rows), logprob.isfinite()
        length = table.length[index]
        table.tokens[index, length], table.logprobs[index, length] = token, logprob
        table.length[index] = length + sampled
        over = (length + 1 >= table.limit[index]) | ~sampled
        ended = (over | (token[:, None] == self._stop_tokens).any(dim=1)).nonzero()[:, 0].tolist()
        if self._stop_set != self._end_set:
            ended = [i for i in ended if over[i] or self._stops(self._running[rows[i]].request, int(token[i]))]
        if ended:
            self._retire([rows[i] for i in ended])

    def _stops(self, request: Request, token: int) -> bool:
        return token in self._end_set or token in request.stop_token_ids

    def _finish(self, request: Request, response: Sequence[int] | Int32) -> str:
        """Return `stop` or `length` if a response is complete, and else an empty string."""
        if len(response) and self._stops(request, int(response[-1])):
            return "stop"
        return "length" if len(response) >= request.max_tokens else ""

    def _retire(self, rows: list[int], aborted: Collection[int] = ()) -> None:
        """End the requests in `rows`, or only the `aborted` ones. Free empty rows, unless a prefill is unfinished."""
        for row, (tokens, logprobs) in zip(rows, self._rows.read(rows), strict=True):
            branch = self._running[row]
            response = tokens[branch.prompt_length :]
            finish = "abort" if aborted else self._finish(branch.request, response) or "error"
            ended = [one for one in branch.members if not aborted or one.id in aborted]
            branch.members = [one for one in branch.members if aborted and one.id not in aborted]
            for request in ended:
                error = ""
                if finish == "error":
                    error = (
                        f"request {request.id}: the logits of response token {len(response)} under policy version "
                        f"{self.version} are not finite{overflow_advice(self._dtype)}"
                    )
                    self.generated_tokens -= 1
                self._ended.append(
                    Running(request, branch.versions, branch.kept).complete(tokens, logprobs, finish, error)
                )
            self.decoded_tokens -= finish == "error"
            if not branch.members:
                self._gone[row], branch.node = finish, None
        if not self._prefill:
            self._free_rows()

    def _free_rows(self) -> None:
        """Remove the rows whose requests have ended. All others are ready."""
        if rows := sorted(self._gone):
            broken = [row for row in rows if self._gone[row] == "error"]
            kept = {row: one for row in rows if row not in broken and self._wanted_again(one := self._running[row])}
            if kept:
                self._runner.keep({row: one.prompt_length + one.cached + 1 for row, one in kept.items()}, rows)
            self._runner.remove(rows, broken, self._close_gaps(rows))
        self._ready, self._gone = len(self._running), {}

    def _wanted_again(self, branch: Branch) -> bool:
        """Return whether a later round may follow, or the rest of the group is next in the queue."""
        following = (sampling_key(one) == sampling_key(branch.request) for one in islice(self._waiting.values(), 1))
        return branch.request.keep_prompt or any(following)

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
