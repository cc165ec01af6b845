"""Features of the rows of other trainers' data sets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from gvm_stream.allocator import Features


def prompt_features(prompts: Sequence[Any], labels: Mapping[str, Sequence[Any]]) -> Features:
    """Return the features of `prompts`, which are texts or lists of chat messages."""
    texts = [p if isinstance(p, str) else "\n".join(_text(message.get("content")) for message in p) for p in prompts]
    return Features(tokens=texts, labels=labels)


def _text(content: str | Sequence[Mapping[str, Any]] | None) -> str:
    return content if isinstance(content, str) else " ".join(part.get("text") or "" for part in content or ())
