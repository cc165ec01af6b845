"""Recognises secrets, in the environment and in URLs, and takes them out of what is written or shown."""

from __future__ import annotations

import base64
import functools
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from typing import Any, TextIO
from urllib.parse import quote, quote_plus, unquote

HIDDEN = "***"
SHORTEST = 8
"""Number of characters below which a value cannot be told from ordinary text."""
LONG = 12
"""Number of characters from which a value may be a secret whatever its name is."""

_SECRET_NAME = re.compile(
    r"(api_?key|token|secret|passw(or)?d|passphrase|credentials?|authorization|signature|webhook|cookie)(?![a-z])"
    r"|(?<![a-z])(keys?|auth|bearer|jwt|pass|pat|pw|sig)(?![a-z])",
    re.IGNORECASE,
)
_PUBLIC_NAME = re.compile(
    r"(^|_)(dir|file|home|path|sock|host|hostname|devices|env|var|name|id|uid|uuid|commit|revision|sha|tag|version"
    r"|checkpoint|data|dataset|experiment|group|job|model|project|run|task)$"
    r"|(^|_)(answer|cache|label|prompt|reward|sort|bos|end|eos|pad|start|stop|think)_(key|token)s?$"
    r"|^(old)?pwd$|^pytest_",
    re.IGNORECASE,
)
"""Names of places, identifiers and settings, whose values are no secrets whatever they look like."""
_ORDINARY = re.compile(r"[A-Z]?[a-z_ ]{,15}|[A-Z_]{,15}|[\d.,]{,15}|<.*>")
"""A word, numbers or a special token, which ordinary texts have too."""
_USER = re.compile(r"(?:(?<=http://)|(?<=https://)|(?<=://)(?=[^\s/@:]*:))[^\s/?#\"\\]+(?=@)", re.IGNORECASE)
"""User and password of a URL. Outside HTTP a user alone is no secret, as in ssh://git@host."""
_QUERY = re.compile(r"/[^\s/?#]*[?#]\S+")
"""The end of a URL, which errors of HTTP clients quote without the host."""
_PARAMETER = re.compile(r"(?<=[?&#])([\w.-]+)=([^\s&#\"'\\<>]*[^\s&#\"'\\<>:,.;)])")
_REFERENCE = re.compile(r"\$\{env:([^{}\s]+)\}")


def is_secret(name: str, value: str) -> bool:
    """Return whether the value of an environment variable is a secret, by its name or by its look."""
    if not _stands_out(value):
        return False
    if has_secret_name(name):
        return not os.path.exists(value)
    if "://" in value:
        return any(url_secrets(value))
    return looks_random(value) and not (has_public_name(name) or is_path(value))


def _stands_out(value: str) -> bool:
    return len(value) >= SHORTEST and not _ORDINARY.fullmatch(value)


def has_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME.search(name)) and not has_public_name(name)


def has_public_name(name: str) -> bool:
    return bool(_PUBLIC_NAME.search(name))


def is_path(value: str) -> bool:
    return value.startswith(("/", "~", "./", "../")) or os.path.exists(value)


def looks_random(text: str) -> bool:
    """Return whether a text is one word, with `LONG` letters and digits in a row as no language has them."""
    if len(text.removeprefix("Bearer ").split()) > 1:
        return False
    return any(map(_is_mixed, re.findall(f"[A-Za-z0-9]{{{LONG},}}", text)))


def _is_mixed(run: str) -> bool:
    """Return whether letters are mixed with digits, or change their case more often than in joined words."""
    if not run.isalpha():
        return not run.isdigit()
    return 3 * sum(left.isupper() != right.isupper() for left, right in pairwise(run)) > len(run)


def url_secrets(text: str) -> Iterator[str]:
    """Yield the passwords and tokens of the URLs in a text."""
    yield from (user.partition(":")[2] or user for user in _USER.findall(text))
    for query in _QUERY.findall(text):
        yield from (value for name, value in _PARAMETER.findall(query) if _is_token(name, value))


def _is_token(name: str, value: str) -> bool:
    return has_secret_name(name) or (looks_random(value) and not has_public_name(name))


def secret_variables() -> Mapping[str, str]:
    """Return the secrets of the environment by their variables. A secret comes before those that are part of it."""
    return _secret_variables(tuple(os.environ.items()))


@functools.lru_cache(maxsize=1)
def _secret_variables(environment: tuple[tuple[str, str], ...]) -> dict[str, str]:
    found = [(name, value.strip()) for name, value in environment if is_secret(name, value.strip())]
    return dict(sorted(found, key=lambda one: (-len(one[1]), not has_secret_name(one[0]), one[0])))


@functools.lru_cache(maxsize=256)
def spellings(secret: str) -> tuple[str, ...]:
    """Return a secret as it is, and as it stands in a URL, in JSON and in base64, followed by the password in it."""
    content = os.fsencode(secret)
    in_urls = quote(content), quote(content, safe=""), quote_plus(content), unquote(secret)
    found = [secret, *in_urls, json.dumps(secret)[1:-1]]
    for start in range(3):  # base64 takes three bytes at a time, so what precedes the secret matters
        whole = (len(content) - start) // 3 * 3
        found.append(base64.b64encode(content[start : start + whole]).decode())
    found += filter(_stands_out, url_secrets(secret))
    return tuple(one for one in dict.fromkeys(found) if len(one) >= SHORTEST)


def without_values(text: str, *others: str) -> str:
    """Return a text without the secrets of the environment, and without `others`."""
    for secret in (*others, *secret_variables().values()):
        for spelling in spellings(secret):
            text = text.replace(spelling, HIDDEN)
    return text


def hidden(text: str, *others: str) -> str:
    """Return the text of `without_values`, also without the passwords and tokens of its URLs."""

    def parameter(found: re.Match[str]) -> str:
        return f"{found[1]}={HIDDEN}" if _is_token(*found.groups()) else found[0]

    text = _USER.sub(HIDDEN, without_values(text, *others))
    return _QUERY.sub(lambda query: _PARAMETER.sub(parameter, query[0]), text)


def has_secret(content: bytes, *others: str) -> bool:
    """Return whether `without_values` would find something in these bytes."""
    secrets = (*others, *secret_variables().values())
    return any(os.fsencode(spelling) in content for secret in secrets for spelling in spellings(secret))


def hide_in_output(stream: TextIO, hide: Callable[[str], str] = hidden) -> None:
    """Take secrets out of all that this process writes to a stream: prints, logs and tracebacks, also the user's."""

    def write(text: str) -> int:
        type(stream).write(stream, hide(text))
        return len(text)

    vars(stream)["write"] = write


def with_references(text: str) -> str:
    """Return a text with ${env:NAME} in the place of each secret of the environment."""
    for name, secret in secret_variables().items():
        text = text.replace(secret, f"${{env:{name}}}")
    return text


def split_at_references(text: str) -> list[str]:
    """Return the parts of a text, in which every second one is the name of a variable."""
    return _REFERENCE.split(text)


def map_texts(change: Callable[[str], str], value: Any) -> Any:  # noqa: ANN401
    """Return a value of lists and dicts with `change` applied to each text in it, also to keys and to bytes."""
    if isinstance(value, bytes):
        return os.fsencode(change(os.fsdecode(value)))
    if isinstance(value, dict):
        return {map_texts(change, key): map_texts(change, member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map_texts(change, member) for member in value)
    return change(value) if isinstance(value, str) else value
