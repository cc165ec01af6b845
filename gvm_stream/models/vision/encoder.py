"""The vision encoder with its projector: all of a model that is beside its text model."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from cachetools import LRUCache
from torch import Tensor, nn
from transformers import PreTrainedModel

from gvm_stream.models.loading import text_model
from gvm_stream.models.precision import dtype_name, fast_products
from gvm_stream.models.vision.image_ids import image_ids
from gvm_stream.models.vision.processor import FEATURE_BYTES, PromptImages
from gvm_stream.sample import Int32

ALL = slice(None)


def encoder_modules(model: PreTrainedModel) -> nn.ModuleList:
    text = text_model(model)
    return nn.ModuleList(module for module in model.base_model.children() if text not in (module, model.base_model))


class VisionEncoder:
    """Computes the features of images. Unless it is `trained`, it keeps the most recently used ones."""

    def __init__(self, model: PreTrainedModel, images: PromptImages, *, trained: bool) -> None:
        self._model, self._images, self.trained, self.modules = model, images, trained, encoder_modules(model)
        self._cache = LRUCache[int, Tensor](FEATURE_BYTES, lambda features: min(features.nbytes, FEATURE_BYTES))
        self._checksums: list[int] = []
        self._begun: dict[int, list[Tensor]] = {}
        """The features of the first tiles of the image that `prepare` has not finished."""
        side = getattr(model.config, "scale_factor", None) or model.config.vision_config.spatial_merge_size
        own, text = (sum(one.numel() for one in part.parameters()) for part in (self.modules, text_model(model)))
        self._token_work: float = side**2 * own / text

    def work(self, tokens: Int32) -> float:
        """Return the work of encoding those images of a prompt that are not cached, in tokens of the text model."""
        new = (image for image in image_ids(tokens) if image not in self._cache)
        return self._token_work * sum(int((self._images.tokens(image) < 0).sum()) for image in new)

    def prepare(self, tokens: Int32, device: torch.device, budget: int) -> Iterator[float]:
        """Cache the features of the images among `tokens`, in passes of as many tiles as the `budget` allows, and at
        least one. Yield the `work` of each pass. An image without tiles takes one pass."""
        for image in image_ids(tokens):
            if image in self._cache:
                continue
            pixels = self._images.processed(image).inputs["pixel_values"]
            tiles = pixels.shape[1] if pixels.ndim == 5 else 1
            work, done = self.work(self._images.tokens(image)) / tiles, self._begun.get(image, [])
            self._begun = {image: done}
            while left := tiles - len(done):
                count = min(left, max(1, int(budget / work)))
                part = slice(len(done), len(done) + count) if tiles > 1 else ALL
                done += self._encode(image, device, part).chunk(count)
                yield count * work
            self._cache[image] = torch.cat(self._begun.pop(image))

    def features(self, image: int, device: torch.device) -> Tensor:
        """Return the features [N, 1 + K, d] of the N image tokens: their embeddings, and what is added to them after
        each of the first K layers (DeepStack). Under FSDP, call this inside the model's forward pass."""
        if self.trained:
            return self._encode(image, device)
        if image not in self._cache:
            with torch.no_grad():
                self._cache[image] = self._encode(image, device)
        return self._cache[image]

    def update(self) -> None:
        """Take note of new weights: forget the features if those of the encoder have changed."""
        words = (one.view(torch.int16 if one.itemsize == 2 else torch.int32) for one in self.modules.parameters())
        checksums = torch.stack([one.sum(dtype=one.dtype).int() for one in words]).tolist()
        if checksums != self._checksums:
            self._checksums = checksums
            self._cache.clear()
            self._begun.clear()

    def _encode(self, image: int, device: torch.device, tiles: slice = ALL) -> Tensor:
        arrays = self._images.processed(image).inputs
        inputs = {name: torch.from_numpy(one[:, tiles]).to(device) for name, one in arrays.items()}
        with fast_products(device, dtype_name(self._model.dtype)):
            output = self._model.base_model.get_image_features(**inputs, return_dict=True)  # type: ignore[operator]
        levels = [output.pooler_output, *(output.get("deepstack_features") or ())]
        return torch.stack([(one if isinstance(one, Tensor) else torch.cat(one)).flatten(0, -2) for one in levels], 1)
