"""Puts the tokens of images into an encoded prompt. They depend on an image's size alone."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from cachetools import LRUCache

from gvm_stream.config import DataSection
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.sample import Int32
from gvm_stream.tasks.data.row_check import Problem
from gvm_stream.tasks.images.marks import read_mark


class ImageTokens:
    def __init__(self, source: str, data: DataSection) -> None:
        self._images = PromptImages(source, data.processor_kwargs, lambda _: b"")
        self.token: str = self._images.processor.image_token
        self.token_id = self._images.token_id
        self.chat_template: str | None = self._images.processor.chat_template
        self._known: LRUCache[object, Int32] = LRUCache(4096)

    def expand(self, ids: Sequence[int], marks: Sequence[str]) -> list[int] | Problem:
        """Return a prompt with the tokens of the next image in place of each image token."""
        if (places := ids.count(self.token_id)) != len(marks):
            detail = f"the row has {len(marks)} images, and {places} times {self.token} after the chat template"
            return Problem("image_count", detail)
        own = []
        for image, size in map(read_mark, marks):
            try:
                tokens = self._of_size(size)
            except ValueError as error:
                return Problem("unreadable_image", f"the processor refuses {size[0]} x {size[1]} pixels: {error}")
            own.append(np.where(tokens < 0, image, tokens).tolist())
        return [one for token in ids for one in (own.pop(0) if token == self.token_id else [token])]

    def _of_size(self, size: tuple[int, int]) -> Int32:
        from PIL import Image

        if (patches := self._patches(size)) not in self._known:
            self._known[patches] = self._images.process(Image.new("RGB", size), PROBE).tokens
        return self._known[patches]

    def _patches(self, size: tuple[int, int]) -> object:
        """Return what sizes with equal tokens share. The processor's count holds if it resizes, and to whole tiles."""
        own = self._images.processor.image_processor
        tile = getattr(own, "max_image_size", {"longest_edge": 1})["longest_edge"]
        exact = own.do_resize and own.size.get("longest_edge") and not own.size["longest_edge"] % tile
        return own.get_number_of_image_patches(size[1], size[0], {}) if exact else size
