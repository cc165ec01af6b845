"""The output of our processor as vLLM's multimodal items. Producers for servers have no vLLM, so none is imported."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt

from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Int32
from gvm_stream.stream.weights.canary import LENGTH

PIXEL_FIELDS = ("pixel_values", "pixel_attention_mask")
"""Fields that vLLM concatenates for a batch. It stacks the others, and keeps them on the CPU."""
KEEP_PIXELS = {"address": np.array(0)}
"""vLLM's model runner V1 drops the pixels of a request with a cached prefix, and fails if it has to compute the request
again. It keeps those of an item with this field."""


@dataclass(eq=False)
class Item:
    """The input of the vision encoder for consecutive image tokens: an image, or a tile of Idefics3."""

    name: str
    fields: dict[str, npt.NDArray[Any]]


class Placeholder(NamedTuple):
    item: Item
    offset: int
    length: int


class VllmPrompt(NamedTuple):
    token_ids: list[int]
    placeholders: Sequence[Placeholder] = ()


class VllmPrompts:
    """Makes vLLM's prompts of ours. Those that are in use at the same time share the pixels of equal images."""

    def __init__(self, images: PromptImages | None) -> None:
        self._images = images
        self._items: WeakValueDictionary[str, Item] = WeakValueDictionary()

    def of(self, tokens: Int32) -> VllmPrompt:
        """Raise DataError if an image cannot be read, and ModelError if its tokens are not the processor's."""
        if self._images is None:
            return VllmPrompt(tokens.tolist())
        placeholders = []
        for image, span in self._images.spans(tokens):
            edges = span.start + np.flatnonzero(np.diff(tokens[span] < 0, prepend=False, append=False))
            for tile, (start, stop) in enumerate(edges.reshape(-1, 2).tolist()):
                name = f"{-image:08x}-{tile}"
                item = self._items.get(name) or Item(name, _fields(self._images.processed(image).inputs, tile))
                self._items[name] = item
                placeholders.append(Placeholder(item, start, stop - start))
        return VllmPrompt(self._images.vocabulary_ids(tokens).tolist(), placeholders)


def _fields(inputs: dict[str, npt.NDArray[Any]], tile: int) -> dict[str, npt.NDArray[Any]]:
    if "image_grid_thw" in inputs:
        return {"pixel_values": inputs["pixel_values"], "image_grid_thw": inputs["image_grid_thw"][0], **KEEP_PIXELS}
    pixels = inputs["pixel_values"][:, tile]
    mask = np.ones_like(pixels[:, 0], bool)  # the tiles of one image are equally large, so none is padded
    return {"pixel_values": pixels, "pixel_attention_mask": mask, "num_patches": np.array(1), **KEEP_PIXELS}


def tile_size(images: PromptImages) -> int:
    """Return the side of a tile in pixels; 0 if the model has no tiles."""
    return int(getattr(images.processor.image_processor, "max_image_size", {}).get("longest_edge", 0))


def max_model_len(max_length: int, images: PromptImages | None) -> int:
    """Return the length that has room for every request, and for the canary with one sampled token."""
    return max(max_length, LENGTH + 1 + (len(images.tokens(PROBE)) + 8 if images else 0))
