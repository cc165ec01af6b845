"""Image support of a vLLM server: its settings, and the `features` of a request.

A server of vLLM 0.32 gets the pixels once for a group and a policy version. They go with every rollout to vLLM 0.35,
and to a server with data parallelism, several API processes or no processor cache. One request finds this out, which a
server that keeps no pixels may log as an error.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from typing import Any
from weakref import WeakKeyDictionary

import numpy.typing as npt
from msgspec import msgpack

from gvm_stream.producers.engines.vllm.pixels import PIXEL_FIELDS, Item, VllmPrompt
from gvm_stream.producers.engines.vllm.tiles import EXTENSION

RAW_VIEW = 3
"""vLLM's extension type of MessagePack for the bytes of a tensor."""
PART = 1 << 18
"""Bytes that are sent at a time. Each connection makes a copy of them."""
_encoded: WeakKeyDictionary[Item, bytes] = WeakKeyDictionary()


def flags_to_change(settings: dict[str, Any], *, tiles: bool) -> list[str]:
    """Return how a server with these settings must be started in order to take images."""
    multimodal = settings["model_config"]["multimodal_config"]
    if not multimodal:
        return ["with the model of this run"]
    wrong = {
        "without --language-model-only": multimodal["language_model_only"],
        "without 0 images in --limit-mm-per-prompt": multimodal["limit_per_prompt"].get("image", {}).get("count") == 0,
        "with --no-mm-device-do-normalize": multimodal["mm_device_do_normalize"],
        "with --mm-processor-cache-type lru": multimodal["mm_processor_cache_type"] != "lru",
        f"with --worker-extension-cls {EXTENSION}": tiles
        and settings["parallel_config"]["worker_extension_cls"] != EXTENSION,
    }
    return [change for change, needed in wrong.items() if needed]


def has_pixel_cache(settings: dict[str, Any]) -> bool:
    """Say whether the server's engine looks up pixels that a request lacks. Any other engine dies of such a request."""
    parallel = settings["parallel_config"]
    alone = parallel["data_parallel_size"] == parallel.get("_api_process_count") == 1
    return bool(alone and settings["model_config"]["multimodal_config"]["mm_processor_cache_gb"])


def content_of(body: dict[str, Any], prompt: VllmPrompt, salt: str, *, pixels: bool = True) -> dict[str, Any]:
    """Return the arguments of httpx for a request with this prompt. The server shares what it has of an image among
    requests with the same `salt`."""
    body = {**body, "token_ids": prompt.token_ids}
    if not prompt.placeholders:
        return {"json": body}
    body["features"] = {
        "mm_hashes": {"image": [f"{salt}-{one.item.name}" for one in prompt.placeholders]},
        "mm_placeholders": {"image": [{"offset": one.offset, "length": one.length} for one in prompt.placeholders]},
    }
    return {"content": _with_pixels(body, prompt)} if pixels else {"json": body}


async def _with_pixels(body: dict[str, Any], prompt: VllmPrompt) -> AsyncIterator[bytes]:
    """Yield the JSON of a body that ends with its features, and add `kwargs_data` to these."""
    before = json.dumps(body).removesuffix("}}").encode() + b', "kwargs_data": {"image": ["'
    for item, _, _ in prompt.placeholders:
        if item not in _encoded:
            _encoded[item] = b64encode(msgpack.encode({name: _field(name, one) for name, one in item.fields.items()}))
        yield before
        for start in range(0, len(_encoded[item]), PART):
            yield _encoded[item][start : start + PART]
        before = b'", "'
    yield b'"]}}}'


def _field(name: str, array: npt.NDArray[Any]) -> dict[str, Any]:
    kind = ("flat", {"slices": [(0, len(array))]}) if name in PIXEL_FIELDS else ("batched", {"keep_on_cpu": True})
    return {"data": (array.dtype.name, array.shape, msgpack.Ext(RAW_VIEW, array.tobytes())), "field": kind}
