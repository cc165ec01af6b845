"""The engine's fast way to run a model: one pass for all rows, over a preallocated key-value cache.

The last token of a row is not in the cache until the next step. Therefore one prefill (`admit`) serves both new
requests and the recomputation after a weight update, and one pass (`logits`) every token.
"""

from __future__ import annotations

import inspect
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils.generic import ModelOutput

from gvm_stream.models.loading import text_model
from gvm_stream.models.prefix_sharing import hook_attention, sharing_problem
from gvm_stream.models.tree_attention import additive_mask, attends
from gvm_stream.models.vision.hooks import vision_of
from gvm_stream.models.vision.layout import as_nodes
from gvm_stream.producers.engines.base import Int32
from gvm_stream.producers.engines.transformers.prefix_cache import Prefill, PrefixCache
from gvm_stream.producers.engines.transformers.row_table import RowTable
from gvm_stream.producers.engines.transformers.shared_attention import SharedAttention
from gvm_stream.producers.engines.transformers.slot_cache import Filled, SlotCache
from gvm_stream.stream.sizing.memory_needs import shared_rows

PREFILL_TOKENS, GPU_PREFILL_TOKENS = 256, 2048
"""Maximum number of tokens in one prefill pass. Each computes scores with all others, which the mask discards."""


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
    admitted_tokens = 2048
    """Number of tokens that may be admitted together, even if they take several steps."""
    prefilled_tokens = 0
    _shared: Tensor
    """Cache addresses of the S tokens that the n running rows share."""
    _has_shared: Tensor
    """Mask of the shared tokens of each row, bool [n, S]."""
    _shared_lengths: Tensor
    """Number of shared tokens of each row, [n, 1]."""

    @torch.inference_mode()
    def __init__(self, model: PreTrainedModel, rows: RowTable) -> None:
        self._model, self._rows, self._cache_argument = model, rows, cache_argument(model)
        self._dtype, self._device, (slots, length) = model.dtype, rows.tokens.device, rows.tokens.shape
        self.shares = not sharing_problem(model)
        """True if common prefixes are held once."""
        shared = shared_rows(slots) if self.shares else 0
        if self.shares:
            hook_attention(model)
        self._cache, self._prefixes = SlotCache(slots, length, shared), PrefixCache(length, shared)
        self._columns = torch.arange(length, device=self._device)
        self._note_shared()
        # One token allocates the cache with the shapes of the model, so a GPU's lack of memory shows at the start.
        first = rows.index([0])
        self._cache.expect_prefill(first, first[:0])
        self._forward(model.base_model, first[None], first[None], first.new_zeros((1, 1, 1, 1), dtype=self._dtype))

    def admit(self, rows: range, budget: int) -> Iterator[float]:
        """Prefill all tokens of new rows except the last one, and yield the work of each pass in tokens. Between two
        passes the earlier rows can be decoded, but none can be removed. `update` abandons the rest."""
        new = {row: tokens[:-1] for row, (tokens, _) in zip(rows, self._rows.read(rows), strict=True)}
        if len(self._shared):  # some of these addresses may be free, and be written to now
            self._note_shared()
        prefill = self._prefixes.place(new)
        if not (yield from self._fill(prefill, budget)):  # a value that is not finite has spread within its pass
            self._prefixes.forget()
            self._cache.clear_rows(self._rows.index(rows))
            for row, tokens in new.items():
                finite = yield from self._fill(self._prefixes.place_alone(row, tokens), budget)
                self._prefixes.slots[row].finite = finite
        self._note_shared()
        self.prefilled_tokens += len(prefill.missing)

    def new_tokens(self, prompt: Int32, previous: Int32) -> Int32:
        """Return the tokens of a prompt that must be computed if it is admitted with the `previous` one."""
        length = min(len(prompt), len(previous))
        differs = prompt[:length] != previous[:length]
        return prompt[differs.argmax() if differs.any() else length :]

    def fork(self, rows: Sequence[int]) -> None:
        """Append copies of rows, as the table has. Behind an unfinished prefill, they wait for its end."""
        slots, first = self._prefixes.slots, len(self._prefixes.slots)
        slots |= {target: replace(slots[source]) for target, source in enumerate(rows, first)}
        sources, targets = self._rows.index(rows), self._rows.index(range(first, len(slots)))
        width = (self._rows.length[sources] - self._shared_lengths[sources, 0]).max()
        self._cache.copy_rows(sources, targets, int(width))
        if len(self._has_shared) == first:
            self._has_shared = torch.cat([self._has_shared, self._has_shared[sources]])
            self._shared_lengths = torch.cat([self._shared_lengths, self._shared_lengths[sources]])

    def offer(self, lengths: dict[int, int]) -> None:
        """Let later rows reuse this many tokens of some rows, or all that are computed, instead of the prefill only."""
        for (row, length), (tokens, _) in zip(lengths.items(), self._rows.read(list(lengths)), strict=True):
            self._prefixes.extend(row, tokens[:-1][:length])

    def keep(self, prompts: dict[int, int], gone: Sequence[int]) -> None:
        """Keep what a prefill of the first tokens of some rows needs, given their numbers by row, before the rows
        `gone` are removed."""
        self.offer(prompts)
        sources, targets = self._prefixes.keep({row: length - 1 for row, length in prompts.items()}, gone)
        if len(sources):
            self._cache.copy(self._tensor(sources), self._tensor(targets))

    def update(self, *, recompute: bool) -> None:
        """Share nothing computed so far with later rows. With `recompute`, all rows must be admitted again."""
        self._prefixes.forget()
        self._note_shared()
        if recompute:
            self.remove(range(len(self._prefixes.slots)), [], {})

    def logits(self, count: int) -> Tensor:
        """Return the logits of the next token of every row, [count, V]."""
        position = self._rows.length[:count, None] - 1
        column = position - self._shared_lengths
        width = int(column.max()) + 1
        self._cache.expect_decode(column[:, 0], width)
        visible, options = self._columns[:width] <= column, {}
        if self.shares:
            whole = additive_mask(torch.cat([self._has_shared, visible], 1), torch.float32)[:, None, None]
            options["shared_attention"] = SharedAttention(self._cache, self._shared, whole)
        tokens, mask = self._rows.tokens[:count].gather(1, position), additive_mask(visible, self._dtype)[:, None, None]
        logits: Tensor = self._forward(self._model, tokens, position + self._rows.shift[:count, None], mask, **options)[
            "logits"
        ]
        return logits[:, -1]

    def remove(self, gone: Sequence[int], broken: Sequence[int], moved: dict[int, int]) -> None:
        """Follow the table, in which the rows `gone` have ended, of them `broken` with values that are not finite, and
        others have `moved` into their places."""
        slots = self._prefixes.slots
        if corrupt := [row for row in gone if not slots.pop(row).finite or row in broken]:
            self._cache.clear_rows(self._rows.index(corrupt))
        slots |= {target: slots.pop(source) for source, target in moved.items()}
        if moved:
            sources, targets = self._rows.index(list(moved)), self._rows.index(list(moved.values()))
            for table in (self._shared_lengths, self._has_shared):
                table[targets] = table[sources]
            width = (self._rows.length[targets] - self._shared_lengths[targets, 0]).max()
            self._cache.copy_rows(sources, targets, int(width))
            if corrupt := [source for source, target in moved.items() if not slots[target].finite]:
                self._cache.clear_rows(self._rows.index(corrupt))
        self._shared_lengths, self._has_shared = self._shared_lengths[: len(slots)], self._has_shared[: len(slots)]

    def close(self) -> None:
        self._cache = SlotCache(*self._rows.tokens.shape)

    def _note_shared(self) -> None:
        self._shared, self._has_shared = map(self._tensor, self._prefixes.shared_tokens())
        self._shared_lengths = self._has_shared.sum(1, keepdim=True)

    def _fill(self, prefill: Prefill, budget: int) -> Generator[float, None, bool]:
        """Compute the missing nodes, a part at a time and without padding. Return whether all values are finite."""
        tree, missing = prefill.tree, prefill.missing
        token_ids, positions, ends, addresses = map(
            self._tensor, (tree.token_ids, tree.positions, tree.ends, prefill.addresses)
        )
        layout = None
        if vision := vision_of(self._model):
            layout = as_nodes(
                [vision.layouts.of(tree.token_ids[path].astype(np.int32)) for path in tree.paths], tree.paths
            )
        passes = -(-len(missing) // (PREFILL_TOKENS if self._device.type == "cpu" else GPU_PREFILL_TOKENS))
        for part in np.array_split(missing, passes) if passes else ():
            if vision:
                yield from vision.encoder.prepare(tree.token_ids[part].astype(np.int32), self._device, budget)
            nodes, past = self._tensor(part), self._tensor(tree.ancestors(part))
            mask = additive_mask(attends(nodes[:, None], torch.cat([past, nodes]), ends, positions), self._dtype)
            self._cache.expect_prefill(addresses[nodes], addresses[past])
            images = {} if layout is None else {"layout": layout[:, part]}
            with suppress(Filled):
                self._forward(
                    self._model.base_model, token_ids[nodes][None], positions[nodes][None], mask[None, None], **images
                )
            if not all(one.isfinite().all() for one in self._cache.read(addresses[nodes])):
                return False
            yield len(part)
        if len(prefill.copies[0]):
            self._cache.copy(*map(self._tensor, prefill.copies))
        return True

    def _tensor(self, array: npt.NDArray[np.generic]) -> Tensor:
        return torch.from_numpy(array).to(self._device)

    def _forward(
        self, module: nn.Module, tokens: Tensor, positions: Tensor, mask: Tensor, **options: object
    ) -> ModelOutput:
        """Run `module` with the cache. `tokens` and `positions` are int64 [B, Q]. `mask` is [B, 1, Q, keys];
        transformers passes it on unchanged."""
        options[self._cache_argument] = self._cache
        output: ModelOutput = module(
            input_ids=tokens, position_ids=positions, attention_mask=mask, use_cache=True, **options
        )
        return output
