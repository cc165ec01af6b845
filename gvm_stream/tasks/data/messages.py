"""The texts in chat messages, which may have any fields beside `role`, and any content."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any

Message = dict[str, Any]


def texts_in(value: object) -> Iterator[str]:
    """Yield all texts in a value, at any depth, with the keys of its objects."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for member in value.items() if isinstance(value, Mapping) else value:
            yield from texts_in(member)


def map_texts(change: Callable[[str], str], value: Any) -> Any:  # noqa: ANN401
    """Return a value in which all of `texts_in` are changed."""
    if isinstance(value, Mapping):
        return {map_texts(change, key): map_texts(change, member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [map_texts(change, member) for member in value]
    return change(value) if isinstance(value, str) else value


def has_text_parts(message: Message) -> bool:
    """Return whether the content is a list of parts that are all texts."""
    parts = message.get("content")
    return isinstance(parts, list) and all(
        isinstance(part, Mapping) and part.get("type") == "text" and isinstance(part.get("text"), str) for part in parts
    )


def content_of(message: Message) -> str:
    """Return the content as one text. Its parts are lines of it."""
    content = message.get("content")
    if content is None or isinstance(content, str):
        return content or ""
    return "\n".join(part["text"] for part in content) if has_text_parts(message) else _json(content)


def other_fields(message: Message) -> Message:
    return {key: value for key, value in message.items() if key not in ("role", "content")}


def whole_text(message: Message) -> str:
    """Return the content, followed by the other fields as JSON."""
    if len(message) == 2 and isinstance(content := message.get("content"), str):  # the other field is the role
        return content
    fields = other_fields(message)
    return f"{content_of(message)} {_json(fields)}".lstrip() if fields else content_of(message)


def with_content(change: Callable[[str], object], message: Message) -> Message:
    """Return a message whose content is changed if it is a text."""
    return {**message, "content": change(message["content"])} if isinstance(message.get("content"), str) else message


def _json(value: object) -> str:
    return json.dumps(value, default=str, ensure_ascii=False)
