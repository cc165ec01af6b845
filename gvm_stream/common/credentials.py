"""Recognises secrets, in the environment and in URLs, and takes them out of what is written or shown."""

from __future__ import annotations

import base64
import functools
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from typing import Any, NamedTuple, TextIO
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
_URL = re.compile(r"[\w+]+://[^\s\"',;]+")
_PART = re.compile(r"""([^\s,;:=|@&"'{}\[\]()]+)(=|["']\s*:)?""")
"""A member of a list, of JSON or of a connection string, and the mark after it if it is the name of a field."""
_RUN = re.compile(f"[A-Za-z0-9]{{{LONG},}}")
_WORD = re.compile(r"[\w+-]+")


class HeldSecrets(NamedTuple):
    """What looks like a secret among the values of a script's functions, which may print it or quote it in an error."""

    texts: set[str]
    runs: set[str]
    """Results of `random_runs`. A table of ids has thousands, so they are looked up, and not searched for."""


_held = HeldSecrets(set(), set())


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
    return bool(random_runs(text))


def random_runs(text: str) -> list[str]:
    return [run for run in _RUN.findall(text) if _is_mixed(run)]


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
def parts_of(secret: str) -> tuple[str, ...]:
    """Return what a script may take out of a secret: keys of a list, values of JSON, the password of a URL."""
    members = _PART.findall(_URL.sub(" ", secret))
    values = [member for member, is_name in members if not is_name or looks_random(member)]
    return tuple(part for part in (*url_secrets(secret), *values) if _stands_out(part))


@functools.lru_cache(maxsize=1024)
def spellings(secret: str) -> tuple[str, ...]:
    """Return a secret and its parts as they are, and as they stand in a URL, in JSON and in base64. Longest first."""
    parts = parts_of(secret)
    found = {encoded for text in (secret, *parts) for encoded in _encodings(text)}
    found.update(run for part in parts for run in random_runs(part))  # what is left without a prefix
    return tuple(sorted((one for one in found if len(one) >= SHORTEST), key=lambda one: (-len(one), one)))


def _encodings(text: str) -> Iterator[str]:
    content = os.fsencode(text)
    yield from (text, quote(content), quote(content, safe=""), quote_plus(content), unquote(text))
    yield json.dumps(text)[1:-1]
    for start in range(3):  # base64 takes three bytes at a time, so what precedes the text matters
        whole = (len(content) - start) // 3 * 3
        yield base64.b64encode(content[start : start + whole]).decode()


def hide_too(held: HeldSecrets) -> None:
    """Have `hidden` leave these out in this process. Results keep them, since they may as well be data."""
    _held.texts.update(held.texts)
    _held.runs.update(held.runs)


def without_values(text: str, *others: str) -> str:
    """Return a text without the secrets of the environment, and without `others`."""
    for secret in (*others, *secret_variables().values()):
        for spelling in spellings(secret):
            text = text.replace(spelling, HIDDEN)
    return text


def hidden(text: str, *others: str) -> str:
    """Return the text of `without_values`, also without the secrets of its URLs and those of `hide_too`."""

    def word(found: re.Match[str]) -> str:
        return found[0] if _held.runs.isdisjoint(_RUN.findall(found[0])) else HIDDEN

    def parameter(found: re.Match[str]) -> str:
        return f"{found[1]}={HIDDEN}" if _is_token(*found.groups()) else found[0]

    text = without_values(text, *others, *sorted(_held.texts, key=len, reverse=True))
    text = _USER.sub(HIDDEN, _WORD.sub(word, text) if _held.runs else text)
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
