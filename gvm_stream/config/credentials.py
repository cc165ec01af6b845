"""Keeps secrets out of a configuration, which is written to the run directory and sent to trackers.

The options for the user's own code hold ${env:NAME} in the place of a secret of the environment, and get its value
when they are used. Any other secret is refused. A run of an earlier release may have some, which are never shown.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from gvm_stream.common.credentials import (
    has_secret_name,
    hidden,
    is_secret,
    looks_random,
    map_texts,
    secret_variables,
    split_at_references,
    url_secrets,
    with_references,
)
from gvm_stream.errors import ConfigError

OWN_OPTIONS = (
    *("verifier.function_kwargs.", "verifier.options.", "learner.advantage_options.", "learner.loss_options."),
    *("environment.args.", "environment.heldout_args.", "environment.options."),
)
"""Prefixes of the options for the user's own code."""
INSTEAD = {
    **dict.fromkeys(OWN_OPTIONS, 'it in an environment variable, and "${env:NAME}" in its place'),
    "verifier.http.": "it in the environment variable that verifier.http.api_key_env names",
    "verifier.judge.": "it in the environment variable that verifier.judge.api_key_env names",
    **dict.fromkeys(("producer.servers", "learner.teacher"), "it in the environment variable VLLM_API_KEY"),
    **dict.fromkeys(("model.", "data."), "a downloaded copy, or a name on the hub with the token in HF_TOKEN"),
    "": "it in the environment only",
}
"""Where a secret belongs, by the prefix of its key."""
_KEY_NAME = re.compile(
    r"(api[_-]?key|(access|secret)[_-]?key|secret|password|authorization|(^|[.-]|(access|api|auth|bearer|hf|hub)_)token)$",
    re.IGNORECASE,
)
"""Narrower than the names of variables: an option such as `answer_key` or `stop_token` is no secret."""
_URL = re.compile(r"[\w+]+://\S*")


def referenced(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested or dotted keys with references in the place of the secrets in `OWN_OPTIONS`."""

    def member(key: str, value: object) -> object:
        if f"{key}.".startswith(OWN_OPTIONS):
            return map_texts(with_references, value)
        return referenced(value, f"{key}.") if isinstance(value, Mapping) else value

    return {name: member(f"{prefix}{name}", value) for name, value in values.items()}


def require_no_secrets(
    values: Mapping[str, Any], place: Callable[[str], str], stored: Mapping[str, Any] | None = None
) -> None:
    """Raise ConfigError for the first of the `referenced` values with a secret that the run has not `stored` yet."""
    known = set(_secrets(stored or {}))
    for key, secret in _secrets(referenced(values)):
        if (key, secret) not in known:
            instead = next(text for prefix, text in INSTEAD.items() if key.startswith(prefix))
            raise ConfigError(
                f"{hidden(key)} {place(key)} holds a key, token or password, which the run would save; "
                f"expected {instead}"
            )


def shown(value: Any, config: Mapping[str, Any]) -> Any:  # noqa: ANN401
    """Return lists and dicts, such as a report, without the `secrets_to_hide` of `config`."""
    secrets = secrets_to_hide(config)
    return map_texts(lambda text: hidden(text, *secrets), value) if secrets else value


def secrets_to_hide(config: Mapping[str, Any]) -> list[str]:
    """Return the secrets of nested or dotted keys, and the random parts of the paths of the verifier's URLs. Those
    may be tokens, but are not refused, since they may also be the ids of services."""
    urls = (text for key, text in _texts(config) if key in ("verifier.http.url", "verifier.judge.url"))
    paths = (url.partition("?")[0].split("/")[3:] for url in urls)
    return [secret for _, secret in _secrets(config)] + [part for path in paths for part in path if looks_random(part)]


def key_in(variable: str, key: str) -> str:
    """Return the API key in the variable that `key` names. Raise ConfigError if there is none."""
    found = os.environ.get(variable, "").strip()
    if not (found and found.isascii() and found.isprintable()):
        raise ConfigError(f'{key} = "{variable}": expected the API key in this variable, as one line of ASCII')
    return found


def variable_problem(variable: str, key: str) -> str:
    """Return a sentence if the value of `key` is no name of a variable, or an empty string. It does not quote it."""
    if re.fullmatch(r"([A-Z_][A-Z0-9_]*)?", variable):
        return ""
    return f"{key} must be the name of an environment variable in capitals, not the key itself"


def _secrets(values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the secrets among nested or dotted keys, each after its key."""
    variables = secret_variables()
    for key, text in _texts(values):
        if key.startswith(OWN_OPTIONS) and len(split_at_references(text)) > 1:
            continue
        if is_url := bool(_URL.fullmatch(text)):
            yield from ((key, secret) for secret in url_secrets(text))
        elif _KEY_NAME.search(key) and is_secret("secret", text):
            yield key, text
        for name, secret in variables.items():
            if secret in text and (is_url or has_secret_name(name)):  # the id of a job may well be in run.dir
                yield key, secret


def _texts(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for name, member in value.items():
            yield from [(key, name)] if _URL.fullmatch(str(name)) else ()  # a table of paths with their weights
            yield from _texts(member, f"{key}.{name}".lstrip("."))
    elif isinstance(value, list | tuple):
        for member in value:
            yield from _texts(member, key)
    elif isinstance(value, str):
        yield key, value
