"""Turns what a tool returns into the text that the model reads."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping

from gvm_stream.common.credentials import hidden, without_values
from gvm_stream.tasks.environments.messages import encodable

MEDIA = {"image", "image_url", "input_image", "audio", "audio_url", "input_audio", "video", "video_url"}
"""Types of content blocks that are not text."""
ADDRESS = re.compile(r"<.* at 0x[0-9a-fA-F]+>")


class UnsupportedResult(Exception):
    """A result has no text form. That is no mistake of the model, so the user is told instead."""


def result_text(name: str, result: object) -> str:
    """Return the text of content blocks, or else `str(result)`. Raise UnsupportedResult if content would be lost."""
    if what := _without_text(result, set()):
        raise UnsupportedResult(
            f"tool {name} has returned {what}, which cannot be passed to the model; expected text, numbers, or lists "
            "and dicts of them"
        )
    if isinstance(result, list) and result and all(map(_is_text_block, result)):
        result = "".join(block["text"] for block in result)
    return encodable(without_values(str(result)))


def error_text(error: BaseException | str) -> str:
    """Return what the model is told about a failed call, in TRL's form."""
    return str({"error": hidden(str(error)) or type(error).__name__})


def _is_text_block(block: object) -> bool:
    return isinstance(block, Mapping) and block == {"type": "text", "text": str(block.get("text"))}


def _without_text(value: object, seen: set[int]) -> str:
    """Return a description of the first part of a value that has no text form, or an empty string."""
    if value is None or isinstance(value, str | int | float) or id(value) in seen:
        return ""
    if isinstance(value, Mapping):
        kind = str(value.get("type"))
        if kind in MEDIA and value.keys() & {*MEDIA, "data", "source", "base64"}:
            return f"a content block of type {kind}"
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        seen.add(id(value))
        members = value.values() if isinstance(value, Mapping) else value
        return next(filter(None, (_without_text(member, seen) for member in members)), "")
    if isinstance(value, bytes | bytearray):
        return "binary data" if "\ufffd" in value.decode(errors="replace") else ""
    if any(base.__module__ in ("PIL.Image", "matplotlib.figure") for base in inspect.getmro(type(value))):
        return "an image"
    text = repr(value) if seen else str(value)  # a container shows the `repr` of its members
    return f"an object of type {type(value).__name__}" if ADDRESS.search(text[:10_000]) else ""
