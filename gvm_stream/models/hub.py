"""Finds out whether the Hugging Face hub answers. If not, this process and those that it starts use only the cache, as
with HF_HUB_OFFLINE=1. Otherwise each library would wait and retry for minutes, for every file."""

from __future__ import annotations

import logging
import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from queue import Empty, SimpleQueue

log = logging.getLogger(__name__)

OFFLINE = "HF_HUB_OFFLINE"
TIMEOUT_S = 5.0
GATEWAY_ERRORS = (502, 503, 504)
"""Statuses with which a proxy or mirror says that it does not reach the hub."""
NAME = re.compile(r"\w[\w.-]*(/[\w.-]+)?(@.+)?")

_silence = ""
"""Why this process has gone offline by itself."""


def is_hub_name(source: object) -> bool:
    """Return whether a model or data set would be looked up on the hub."""
    return isinstance(source, str) and bool(NAME.fullmatch(source)) and not os.path.exists(source)


def check_hub_for(*sources: object) -> None:
    """Ask the hub now if one of `sources` is on it, so that no slow import comes before the warning."""
    if any(map(is_hub_name, sources)):
        why_offline()


def why_offline() -> str:
    """Return why only the cache is used, or an empty string if the hub answers. It is asked once."""
    from huggingface_hub import constants

    global _silence
    if constants.HF_HUB_OFFLINE:
        return _silence or f"{OFFLINE} is set"
    if problem := _problem(constants.ENDPOINT):
        host = re.sub(r"//[^/]*@", "//", constants.ENDPOINT)  # without a password
        _silence = f"the hub at {host} does not answer ({problem})"
        log.warning("%s, so only what is in this host's cache is used", _silence)
        os.environ[OFFLINE] = "1"
        _tell_libraries(offline=True)
    return problem and _silence


def is_silent() -> bool:
    """Return whether this process is offline because the hub has not answered, and not by the user's choice."""
    return bool(_silence)


@contextmanager
def asking_anew() -> Iterator[None]:
    """Ask the hub again in this block, and leave the program around it online if it was."""
    global _silence
    _problem.cache_clear()
    before, was_silent = os.environ.get(OFFLINE), is_silent()
    try:
        yield
    finally:
        if is_silent() and not was_silent:
            _silence = ""
            _tell_libraries(offline=False)
            os.environ.pop(OFFLINE, None)
            os.environ.update({} if before is None else {OFFLINE: before})


def not_cached(what: str, name: str, revision: str | None, *options: str) -> str:
    """Return the sentence that says `what` of a model or data set is missing, and how to get it."""
    from huggingface_hub import constants

    command = " ".join(["hf download", name, *options, *([f"--revision {revision}"] if revision else [])])
    return (
        f"{what} in the cache {constants.HF_HUB_CACHE}, and {why_offline()}; expected a local path, or "
        f"`{command}` with a network first"
    )


def _tell_libraries(*, offline: bool) -> None:
    """They read the variable only when they are imported."""
    for name in ("huggingface_hub.constants", "datasets.config"):
        if module := sys.modules.get(name):
            setattr(module, OFFLINE, offline)


@cache
def _problem(endpoint: str) -> str:
    """Return why the hub gives no answer to its own client, which knows of proxies and certificates. A thread asks,
    because no timeout covers the lookup of a name."""
    from huggingface_hub import get_session

    session, answers = get_session(), SimpleQueue[str]()

    def ask() -> None:
        try:
            status = session.head(endpoint, timeout=2 * TIMEOUT_S).status_code
        except Exception as error:  # the hub client and its HTTP library have no common error class
            answers.put(str(error).partition("\n")[0] or type(error).__name__)
        else:
            answers.put(f"status {status}" if status in GATEWAY_ERRORS else "")

    threading.Thread(target=ask, name="hub", daemon=True).start()
    with suppress(Empty):
        return answers.get(timeout=TIMEOUT_S)
    return f"silent for {TIMEOUT_S:g} s"
