"""Writes the tools or the agent that a script holds to a file, which the processes of a run can read."""

from __future__ import annotations

from functools import partial, update_wrapper
from pathlib import Path
from typing import cast, get_type_hints

from gvm_stream.api.findings import Findings, shown
from gvm_stream.api.functions import save_functions
from gvm_stream.environments.agents.function import agent_problem
from gvm_stream.environments.tools.functions import Tool, schema_of
from gvm_stream.errors import ConfigError
from gvm_stream.files import write_atomically


def saved_tools(tools: object, path: Path, findings: Findings) -> tuple[dict[str, object], str]:
    """Return the keys for the argument `tools`, and the checksum of its functions, which are written to `path`."""
    try:
        return _saved(tools, path) if tools else ({}, "")
    except ConfigError as error:
        findings.refuse(error.args[0].removeprefix("environment."))
        return {}, ""


def saved_agent(agent: object, path: Path, findings: Findings) -> tuple[dict[str, object], str]:
    """Return the same for the argument `agent`."""
    if agent is None or isinstance(agent, str):
        return {"environment.agent": agent} if agent else {}, ""
    try:
        if problem := agent_problem(agent):
            raise ConfigError(f"agent = {getattr(agent, '__name__', None) or shown(agent)} {problem}")
        return {"environment.agent": f"{path}:agent"}, _write("agent", {"agent": cast("Tool", agent)}, path)
    except ConfigError as error:
        findings.refuse(error.args[0])
        return {}, ""


def _saved(tools: object, path: Path) -> tuple[dict[str, object], str]:
    if not isinstance(tools, list | tuple):
        raise ConfigError(f"tools = {shown(tools)}: expected a list of functions")
    functions: dict[str, Tool] = {}
    for tool in (tool for tool in tools if not isinstance(tool, str)):
        name = getattr(tool, "__name__", "")
        if not callable(tool) or not name.isidentifier() or name in functions:
            raise ConfigError(f"tools has {shown(tool)}; expected functions with names that differ")
        schema_of(name, tool)
        functions[name] = update_wrapper(partial(tool), tool)
        # Hints that are texts may name what only the script has imported.
        functions[name].__annotations__ = get_type_hints(tool)
    paths = [tool if isinstance(tool, str) else f"{path}:{tool.__name__}" for tool in tools]
    return {"environment.tools": paths}, _write("tools", functions, path) if functions else ""


def _write(argument: str, functions: dict[str, Tool], path: Path) -> str:
    """Write functions to `path`, and return their checksum."""
    try:
        source, checksum = save_functions(functions, path.parent)
    except ConfigError as error:
        reason = error.args[0].removeprefix("reward ").replace("the verifier's", "other")
        raise ConfigError(reason if argument in functions else f"{argument}: {reason}") from error
    write_atomically(path, source)
    return checksum
