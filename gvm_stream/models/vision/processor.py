"""The model's own processor, for one image at a time.

It always resizes with Pillow. torchvision rounds differently, and need not be installed on all hosts of a run.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt
from cachetools import LRUCache, cached

from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.files import base_of, split_revision
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.sample import Int32

if TYPE_CHECKING:
    from PIL.Image import Image

MODEL_TYPES = ("idefics3", "qwen2_5_vl", "qwen3_vl")
"""Types of models that can be trained with images."""
TEXT_INPUTS = ("input_ids", "attention_mask", "mm_token_type_ids")
PIXEL_BYTES, FEATURE_BYTES = 128 << 20, 256 << 20
"""Sizes of the caches of processed images, in main memory, and of a frozen encoder's outputs, on its device."""


class ProcessedImage(NamedTuple):
    tokens: Int32
    """The processor's expansion of a chat template's image token, with the image's id for its image tokens."""
    inputs: dict[str, npt.NDArray[Any]]
    """Arguments of the vision encoder, such as `pixel_values`, for a batch with this one image."""

    @property
    def nbytes(self) -> int:
        return sum(one.nbytes for one in self.inputs.values())


class PromptImages:
    """Images by their ids, as the model at `source` takes them. `read` returns the file of an id; the built-in
    image needs none."""

    def __init__(self, source: str, kwargs: Mapping[str, Any], read: Callable[[int], bytes] = lambda _: b"") -> None:
        self.kwargs, self.read = dict(kwargs), read
        self.processor = load_processor(source, kwargs)
        self.token_id: int = self.processor.image_token_id
        """Id of the image token in the model's vocabulary."""
        recent = LRUCache[Any, ProcessedImage](PIXEL_BYTES, lambda one: min(one.nbytes, PIXEL_BYTES))
        self.processed: Callable[[int], ProcessedImage] = cached(recent)(self._processed)
        self.tokens: Callable[[int], Int32] = lru_cache(4096)(lambda image: self.processed(image).tokens)
        if kwargs:
            try:
                self.processed(PROBE)
            except Exception as error:  # the processor checks its settings only now, with errors of many kinds
                raise _refused(kwargs, error) from error

    def picture(self, image: int) -> Image:
        from PIL.Image import fromarray

        from gvm_stream.models.vision.image_decoding import decode_image

        if image != PROBE:
            return decode_image(self.read(image))
        squares = np.random.default_rng(0).integers(0, 256, (4, 16, 3), np.uint8)  # a wide image has few tiles
        return fromarray(squares.repeat(16, 0).repeat(16, 1))

    def process(self, picture: Image, image: int) -> ProcessedImage:
        """Process a picture with this id. The processor raises ValueError for shapes that it does not take."""
        found = self.processor(text=[self.processor.image_token], images=[[picture]], add_special_tokens=False)
        tokens = np.array(found["input_ids"][0], np.int32)
        tokens[tokens == self.token_id] = image
        return ProcessedImage(tokens, {name: np.asarray(one) for name, one in found.items() if name not in TEXT_INPUTS})

    def spans(self, tokens: Int32) -> Iterator[tuple[int, slice]]:
        """Yield the id of every image of a prompt, and the place of its `ProcessedImage.tokens`."""
        places, stop = np.flatnonzero(tokens < 0), 0
        while len(places := places[places >= stop]):
            own = self.tokens(image := int(tokens[places[0]]))
            start = int(places[0] - (own < 0).argmax())
            stop = start + len(own)
            if not np.array_equal(tokens[start:stop], own[: len(tokens) - start]) or image in tokens[stop : stop + 1]:
                raise ModelError(
                    f"the processor makes other tokens of image {-image:08x} than when the prompts were prepared; "
                    "expected the same model and data.processor_kwargs"
                )
            yield image, slice(start, stop)

    def kwargs_within(self, tokens: int) -> dict[str, Any]:
        """Return the settings of the processor. For Qwen's, the largest image is reduced to about so many tokens."""
        own = self.processor.image_processor
        if not hasattr(own, "merge_size"):
            return self.kwargs
        # A multiple of 64 has factors that make a permitted aspect ratio, so vLLM does not round it down.
        pixels = -(-tokens // 64) * 64 * (own.patch_size * own.merge_size) ** 2
        if pixels >= own.size["longest_edge"]:
            return self.kwargs
        others = {key: value for key, value in self.kwargs.items() if key != "size"}
        return others | {"min_pixels": min(own.size["shortest_edge"], pixels), "max_pixels": pixels}

    def vocabulary_ids(self, tokens: Int32) -> Int32:
        """Return a prompt as the processor writes it, with the image token in place of image ids."""
        return np.where(tokens < 0, np.int32(self.token_id), tokens)

    def _processed(self, image: int) -> ProcessedImage:
        return self.process(self.picture(image), image)


def load_processor(source: str, kwargs: Mapping[str, Any]) -> Any:  # noqa: ANN401
    """Load the processor of a model, with `data.processor_kwargs` and without its part for videos."""
    hide_unmatched()
    from transformers import PROCESSOR_MAPPING, AutoConfig

    name, revision = split_revision(base_of(source))
    try:
        config = AutoConfig.from_pretrained(name, revision=revision)
        if config.model_type not in MODEL_TYPES:
            raise ConfigError(
                f"data.images = true, and model.path = {source!r} is of the type {config.model_type}; expected one of "
                f"{', '.join(MODEL_TYPES)}"
            )
        whole: Any = PROCESSOR_MAPPING[type(config)]
        parts = [part for part in whole.get_attributes() if part != "video_processor"]
        kind: Any = type(whole.__name__, (whole,), {"get_attributes": classmethod(lambda _: parts)})
        processor = kind.from_pretrained(name, revision=revision, backend="pil", **kwargs)
    except (OSError, ValueError, TypeError, ImportError) as error:
        reason = " ".join(str(error).split())[:300]
        if kwargs and load_processor(source, {}):
            raise _refused(kwargs, error) from error
        if "Unrecognized image processor" in reason:
            reason = f"expected its preprocessor_config.json, and transformers 5.18 or newer. {reason}"
        raise ModelError(f"model.path = {source!r}: no processor can be loaded from there: {reason}") from error
    known = {*processor.image_processor.valid_kwargs.__annotations__, *inspect.signature(whole).parameters}
    if unknown := sorted(kwargs.keys() - known):
        own = sorted(known & {*processor.image_processor.to_dict(), *processor.to_dict()} - {*parts})
        raise ConfigError(
            f"data.processor_kwargs has {unknown[0]!r}, which {whole.__name__} does not take; expected some of "
            f"{', '.join(own)}"
        )
    for limit in kwargs.keys() & {"min_pixels", "max_pixels"}:  # the tokenizer would pass them to every call
        processor.tokenizer.init_kwargs.pop(limit, None)
    if config.model_type == "idefics3" and kwargs.keys() & {"max_image_size", "image_seq_len"}:
        _check_tiles(processor, config.vision_config.patch_size * config.scale_factor, kwargs)
    return processor


def _check_tiles(processor: Any, unit: int, kwargs: Mapping[str, Any]) -> None:  # noqa: ANN401
    """Raise ConfigError unless the processor writes as many tokens for a tile as the encoder makes of it."""
    match processor.image_processor.max_image_size:
        case {"longest_edge": int(edge)} if edge > 0 and edge % unit == 0:
            if processor.image_seq_len != (edge // unit) ** 2:
                raise _refused(kwargs, f"for tiles of {edge} pixels, expected image_seq_len = {(edge // unit) ** 2}")
        case _:
            raise _refused(kwargs, f"expected max_image_size = {{longest_edge = a multiple of {unit}}}")


def _refused(kwargs: Mapping[str, Any], reason: object) -> ConfigError:
    return ConfigError(f"data.processor_kwargs = {dict(kwargs)} cannot be used: {' '.join(str(reason).split())[:300]}")
