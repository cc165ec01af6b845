"""Loads the function of `environment.agent`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any

from gvm_stream.common.user_code import NotImportable, import_path
from gvm_stream.errors import ConfigError

EXPECTED = "expected `async def fn(row, client)`"


def agent_problem(agent: Any) -> str:  # noqa: ANN401
    """Return the end of a sentence that says why this is no agent, or an empty string."""
    if not callable(agent):
        return f"is of type {type(agent).__name__}; {EXPECTED}"
    if not any(map(inspect.iscoroutinefunction, (agent, inspect.unwrap(agent), type(agent).__call__))):
        return f"is no async function; {EXPECTED}, which can run other code with asyncio.to_thread"
    return ""


def load_agent(path: str, args: Mapping[str, object]) -> partial[Awaitable[object]]:
    """Return the function of a row and a client. Raise ConfigError."""
    try:
        agent: Any = import_path(path)
    except NotImportable as error:
        raise ConfigError(f"environment.agent = {path!r} cannot be imported: {error}") from error
    if problem := agent_problem(agent):
        raise ConfigError(f"environment.agent = {path!r} {problem}")
    try:
        inspect.signature(agent, follow_wrapped=False).bind("row", "client", **args)
    except TypeError as error:
        raise ConfigError(
            f"environment.agent = {path!r} cannot be called ({error}); {EXPECTED}, with any further arguments in "
            "environment.args"
        ) from error
    return partial(agent, **args)
