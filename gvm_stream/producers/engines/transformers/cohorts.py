"""The engine's general way to run a model: with the model's own cache, whatever its layers keep there."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor
from transformers import Cache, PreTrainedModel

from gvm_stream.models.vision.hooks import layout_argument, vision_of
from gvm_stream.producers.engines.base import Int32
from gvm_stream.producers.engines.transformers.row_table import RowTable
from gvm_stream.producers.engines.transformers.slots import cache_argument
from gvm_stream.stream.weights.canary import canary_tokens

FILL_TOKENS = 8192
"""Maximum number of tokens, including padding, with which a cohort of several rows begins."""
MIN_COLUMNS = 64
"""Minimum width of a chunk of a prefill. Linear attention pads narrower ones to this."""
ROUNDING = {torch.float32: 1e-4, torch.float16: 0.005, torch.bfloat16: 0.03}
"""Relative difference up to which the logits of a chunked prefill count as those of one pass."""


@dataclass
class _Cohort:
    """Rows that were begun together, padded on the left to `width` tokens."""

    rows: list[int]
    width: int
    cache: Cache | None = None
    logits: Tensor | None = None
    """The result of its prefill, until the first token is sampled."""


class CohortRunner:
    """Runner with the interface of `SlotRunner`. Rows can leave a cache of transformers but not join it, so every step
    takes a pass for each cohort."""

    patience, shares = 4, False
    admitted_tokens, prefilled_tokens = 2 * FILL_TOKENS, 0

    def __init__(self, model: PreTrainedModel, rows: RowTable) -> None:
        self._model, self._rows, self._cache_argument = model, rows, cache_argument(model)
        self._cohorts: list[_Cohort] = []

    def admit(self, rows: range, budget: int) -> Iterator[float]:
        new = [_Cohort(chunk, width) for chunk, width in self._rows.chunks(rows, FILL_TOKENS)]
        for cohort in new:
            prompts = [tokens for tokens, _ in self._rows.read(cohort.rows)]
            if vision := vision_of(self._model):
                yield from vision.encoder.prepare(np.concatenate(prompts), self._model.device, budget)
            columns = max(MIN_COLUMNS, budget // len(prompts))
            chunked = columns < cohort.width and self._takes_chunks
            yield from self._fill(cohort, prompts, columns if chunked else cohort.width)
        self._cohorts += new
        self.prefilled_tokens += sum(len(cohort.rows) * (cohort.width - 1) for cohort in new)

    def new_tokens(self, prompt: Int32, previous: Int32) -> Int32:
        return prompt

    def keep(self, prompts: dict[int, int], gone: Sequence[int]) -> None:
        """Do nothing: there is no prefix cache."""

    def update(self, *, recompute: bool) -> None:
        if recompute:
            self._cohorts = []

    def logits(self, count: int) -> Tensor:
        order = self._rows.index([row for cohort in self._cohorts for row in cohort.rows])
        return torch.cat([self._advance(cohort) for cohort in self._cohorts])[order.argsort()]

    def remove(self, gone: Sequence[int], broken: Sequence[int], moved: dict[int, int]) -> None:
        ended = set(gone)
        for cohort in self._cohorts:
            kept = [position for position, row in enumerate(cohort.rows) if row not in ended]
            if cohort.cache is not None and 0 < len(kept) < len(cohort.rows):
                cohort.cache.reorder_cache(self._rows.index(kept))  # type: ignore[arg-type]
                cohort.logits = None if cohort.logits is None else cohort.logits[kept]
            cohort.rows = [moved.get(row, row) for row in cohort.rows if row not in ended]
        self._cohorts = [cohort for cohort in self._cohorts if cohort.rows]

    def close(self) -> None:
        self._cohorts = []

    @cached_property
    def _takes_chunks(self) -> bool:
        """True if a prefill in chunks gives the logits of one pass. Some recurrent layers drop their state, or take
        padding for text, when they get several tokens after the first pass."""
        tokens = canary_tokens(self._model.config.get_text_config().vocab_size).numpy().astype(np.int32)
        prompts, whole, chunked = [tokens[:12], tokens[:3]], _Cohort([], 12), _Cohort([], 12)
        list(self._fill(whole, prompts, 12))
        try:
            list(self._fill(chunked, prompts, 5))
        except (RuntimeError, ValueError, IndexError, AssertionError):
            return False
        assert whole.logits is not None
        assert chunked.logits is not None
        differences = (whole.logits - chunked.logits).float().std(1) / whole.logits.float().std(1)
        return bool(differences.max() < ROUNDING.get(self._model.dtype, 0))

    def _fill(self, cohort: _Cohort, prompts: list[Int32], columns: int) -> Iterator[float]:
        """Prefill `columns` tokens of every prompt at a time, and yield the number of tokens of each pass."""
        positions = np.array([len(one) for one in prompts])[:, None] + np.arange(-cohort.width, 0)
        places = positions.clip(min=0)
        padded = np.stack([one[own] for one, own in zip(prompts, places, strict=True)])
        layouts = layout_argument(self._model, map(torch.from_numpy, prompts))
        tokens, position_ids, mask = (
            torch.from_numpy(one).to(self._model.device, torch.int64) for one in (padded, places, positions >= 0)
        )
        for start in range(0, cohort.width, columns):
            part = slice(start, start + columns)
            images = {name: np.take_along_axis(one, places[:, part, None], 1) for name, one in layouts.items()}
            cohort.logits = self._forward(
                cohort, tokens[:, part], position_ids[:, part], mask[:, : part.stop], **images
            )
            yield places[:, part].size

    def _advance(self, cohort: _Cohort) -> Tensor:
        logits, cohort.logits = cohort.logits, None
        if logits is not None:
            return logits
        rows, cohort.width = self._rows.index(cohort.rows)[:, None], cohort.width + 1
        positions = self._rows.length[rows] + torch.arange(-cohort.width, 0, device=rows.device)
        last, mask = positions[:, -1:], (positions >= 0).long()
        return self._forward(cohort, self._rows.tokens[rows, last], last + self._rows.shift[rows], mask)

    def _forward(self, cohort: _Cohort, tokens: Tensor, positions: Tensor, mask: Tensor, **options: object) -> Tensor:
        options[self._cache_argument] = cohort.cache
        output = self._model(
            input_ids=tokens, position_ids=positions, attention_mask=mask, use_cache=True, logits_to_keep=1, **options
        )
        cohort.cache = output.get(self._cache_argument)
        logits: Tensor = output.logits[:, -1]
        return logits
