"""The engine's fast way to run a model: one pass for all rows, over a preallocated key-value cache.

The last token of a row is not in the cache until the next step. Therefore one pass (`_fill`) serves both the admission
of requests and the recomputation after a weight update, and another (`logits`) every token.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils.generic import ModelOutput

from gvm_stream.models.loading import text_model
from gvm_stream.producers.engines.transformers.row_table import RowTable
from gvm_stream.producers.engines.transformers.slot_cache import Filled, SlotCache

FILL_TOKENS = 8192
"""Maximum number of tokens, including padding, in one pass over prompts."""


def attends_to_all(model: PreTrainedModel, max_length: int) -> bool:
    """Return whether every layer is attention to the whole prefix in rows of this length, as `SlotRunner` needs it.
    Not every recurrent model names the kinds of its layers; those have convolutions, or take no positions."""
    config = model.config.get_text_config(decoder=True)
    window = getattr(config, "sliding_window", None) or max_length
    kinds = set(getattr(config, "layer_types", None) or ["sliding_attention"]) - {"full_attention"}
    convolves = any(isinstance(module, nn.Conv1d) for module in text_model(model).modules())
    recurrent = convolves or "position_ids" not in inspect.signature(model.forward).parameters
    return not recurrent and (not kinds or (kinds == {"sliding_attention"} and window >= max_length))


def cache_argument(model: PreTrainedModel) -> str:
    """Return the name of the argument, which differs within version 5 of transformers."""
    return "cache" if "cache" in inspect.signature(model.forward).parameters else "past_key_values"


class SlotRunner:
    """Computes the logits of the rows 0 .. count - 1 of a table."""

    patience = 1
    """Factor on how long free rows wait for others, with which they are filled together."""

    @torch.inference_mode()
    def __init__(self, model: PreTrainedModel, rows: RowTable) -> None:
        self._model, self._rows, self._cache_argument = model, rows, cache_argument(model)
        self._dtype = model.dtype
        self._cache = SlotCache(*rows.tokens.shape)
        self._positions = torch.arange(rows.tokens.shape[1], device=rows.tokens.device)
        # One token allocates the cache with the shapes of the model, so a GPU's lack of memory shows at the start.
        row = rows.index([0])
        self._cache.expect_prefill(row, 1)
        self._forward(model.base_model, row[None], row[None], self._mask(row, 1)[None, None])

    def admit(self, rows: range) -> None:
        """Take new rows. A prompt that occurs several times, as in a group, is computed once and copied."""
        computed: dict[bytes, int] = {}
        sources = [
            computed.setdefault(tokens.tobytes(), row)
            for row, (tokens, _) in zip(rows, self._rows.read(rows), strict=True)
        ]
        self._fill(computed.values())
        self._copy([(source, row) for source, row in zip(sources, rows, strict=True) if source != row])

    def recompute(self, count: int) -> None:
        """Forget what was computed with earlier weights."""
        self._fill(range(count))

    def logits(self, count: int) -> Tensor:
        """Return the logits of the next token of every row, [count, V]."""
        position = self._rows.length[:count, None] - 1
        width = int(position.max()) + 1
        self._cache.expect_decode(position[:, 0], width)
        tokens, mask = self._rows.tokens[:count].gather(1, position), self._mask(position, width)[:, None]
        logits: Tensor = self._forward(self._model, tokens, position, mask)["logits"]
        return logits[:, -1]

    def remove(self, gone: Sequence[int], broken: Sequence[int], moved: dict[int, int]) -> None:
        """Follow the table, in which the rows `gone` have ended, of them `broken` with values that are not finite, and
        others have `moved` into their places."""
        if broken:
            self._cache.clear_rows(self._rows.index(broken))
        self._copy(list(moved.items()))

    def close(self) -> None:
        self._cache = SlotCache(*self._rows.tokens.shape)

    def _copy(self, pairs: Sequence[tuple[int, int]]) -> None:
        if pairs:
            sources, targets = (self._rows.index(rows) for rows in zip(*pairs, strict=True))
            self._cache.copy_rows(sources, targets, int(self._rows.length[targets].max()))

    def _fill(self, rows: Iterable[int]) -> None:
        """Compute the keys and values of all tokens of `rows` except the last one."""
        for some, longest in self._rows.chunks(rows, FILL_TOKENS):
            if width := longest - 1:
                chunk, positions = self._rows.index(some), self._positions[:width]
                # The padding repeats the row's last token, so no other token's values, finite or not, reach its cache.
                inside = torch.minimum(positions, self._rows.length[chunk, None] - 1)
                self._cache.expect_prefill(chunk, width)
                with suppress(Filled):
                    self._forward(
                        self._model.base_model,
                        self._rows.tokens[chunk, :longest].gather(1, inside),
                        positions.expand(len(chunk), width),
                        self._mask(positions, width)[None, None],
                    )

    def _mask(self, positions: Tensor, width: int) -> Tensor:
        """Return the additive mask [..., width] of queries at `positions` [...]: 0 up to each, -inf after it."""
        return torch.where(self._positions[:width] <= positions[..., None], 0.0, -torch.inf).to(self._dtype)

    def _forward(self, module: nn.Module, tokens: Tensor, positions: Tensor, mask: Tensor) -> ModelOutput:
        """Run `module` with the cache. `tokens` and `positions` are int64 [B, Q]. `mask` is [B or 1, 1, Q, width];
        transformers passes it on unchanged."""
        cache = {self._cache_argument: self._cache}
        output: ModelOutput = module(
            input_ids=tokens, position_ids=positions, attention_mask=mask, use_cache=True, **cache
        )
        return output
