"""The vision encoder with its projector: all of a model that is beside its text model."""

from __future__ import annotations

from contextlib import nullcontext

import torch
from cachetools import LRUCache
from torch import Tensor, nn
from transformers import PreTrainedModel

from gvm_stream.models.loading import text_model
from gvm_stream.models.precision import fast_products
from gvm_stream.models.vision.processor import FEATURE_BYTES, PromptImages


def encoder_modules(model: PreTrainedModel) -> nn.ModuleList:
    text = text_model(model)
    return nn.ModuleList(module for module in model.base_model.children() if text not in (module, model.base_model))


class VisionEncoder:
    """Computes the features of images. Unless it is `trained`, it keeps the most recently used ones."""

    def __init__(self, model: PreTrainedModel, images: PromptImages, *, trained: bool) -> None:
        self._model, self._images, self.trained, self.modules = model, images, trained, encoder_modules(model)
        self._cache = LRUCache[int, Tensor](FEATURE_BYTES, lambda features: min(features.nbytes, FEATURE_BYTES))
        self._checksums: list[int] = []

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

    def _encode(self, image: int, device: torch.device) -> Tensor:
        inputs = {name: torch.from_numpy(one).to(device) for name, one in self._images.processed(image).inputs.items()}
        with fast_products(device, "bfloat16") if self._model.dtype == torch.bfloat16 else nullcontext():
            output = self._model.base_model.get_image_features(**inputs, return_dict=True)  # type: ignore[operator]
        levels = [output.pooler_output, *(output.get("deepstack_features") or ())]
        return torch.stack([(one if isinstance(one, Tensor) else torch.cat(one)).flatten(0, -2) for one in levels], 1)
