"""Turns `tools`, `agent` and `environment_factory` into keys, and writes their functions to files for the producers."""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial, update_wrapper
from os import PathLike
from pathlib import Path
from typing import Any, cast, get_type_hints

from gvm_stream.api.arguments import Arguments, Findings, shown
from gvm_stream.api.functions import save_functions
from gvm_stream.api.reward_keys import NEVER, names_argument, reads_progress, reward_name, weighted_parts
from gvm_stream.api.trl_config import has_budget
from gvm_stream.api.trl_notes import NOTES
from gvm_stream.common.files import write_atomically
from gvm_stream.config.trl_fields import GrpoArguments
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.environments.agents.function import agent_problem
from gvm_stream.tasks.environments.tools.functions import Tool, schema_of
from gvm_stream.tasks.environments.trl_factory import CHOICE, REWARDS, EnvironmentReward, FactoryAgent, tools_of

ROWS, HELD_OUT_ROWS = 1024, 16
"""Numbers of empty rows for environments that make their own tasks."""
ITERATIONS = "environment.max_tool_calling_iterations"


def saved_tools(tools: object, path: Path, findings: Findings) -> tuple[dict[str, object], str]:
    """Return the keys for the argument `tools`, and the checksum of its functions, which are written to `path`."""
    try:
        return _saved(tools, path) if tools else ({}, "")
    except ConfigError as error:
        findings.refuse(error.args[0].removeprefix("environment."))
        return {}, ""


def saved_agent(agent: object, path: Path, findings: Findings) -> tuple[dict[str, object], str]:
    """Return the keys for the argument `agent`, and the checksum of its function, which is written to `path`."""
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
        source, checksum = save_functions(functions)
    except ConfigError as error:
        reason = error.args[0].removeprefix("reward ").replace("the verifier's", "other")
        raise ConfigError(reason if argument in functions else f"{argument}: {reason}") from error
    write_atomically(path, source)
    return checksum


class FactoryCall:
    """A call with TRL's `environment_factory`. Its rows, rewards and keywords are changed into those of a call with an
    agent. Raises ConfigError or DataError."""

    def __init__(self, given: Any, call: Arguments) -> None:  # noqa: ANN401
        self._factories = dict(given) if isinstance(given, Mapping) else {None: given}
        if not self._factories or not all(map(callable, self._factories.values())):
            raise ConfigError(f"environment_factory = {shown(given)}: expected a class, a function or a dict of them")
        if call.keywords.get("agent") is not None:
            raise ConfigError("agent and environment_factory exclude each other; expected one of them")
        tools = call.keywords.pop("tools", None) or []
        if not isinstance(tools, list | tuple) or not all(hasattr(tool, "__name__") for tool in tools):
            raise ConfigError(f"tools = {shown(tools)}: expected a list of functions beside environment_factory")
        self._has_data = call.data is not None
        if not self._has_data:
            call.data = [{}] * ROWS
            call.eval_data = [{}] * HELD_OUT_ROWS if call.eval_data is None else call.eval_data
        call.data, call.eval_data = self._numbered(call.data, "data"), self._numbered(call.eval_data, "eval_data")
        self._computed: list[Any] = []
        if call.reward is not None:
            parts = [(self._stand_in(part), weight) for part, weight in weighted_parts(call.reward)]
            call.reward = dict(parts) if isinstance(call.reward, Mapping) else [part for part, _ in parts]
        self._reads_progress = any(map(reads_progress, self._computed))
        schemas, owners = {}, defaultdict(list)
        for name, factory in self._factories.items():
            schemas[name] = _schemas(environment := factory(), tools)
            if inspect.isfunction(getattr(type(environment), "get_reward", None)):
                owners[type(environment)].append(name)
        self.rewards = [self._reward(kind.__name__, names) for kind, names in owners.items()]
        """The rewards that the environments add to those of the call, each with the weight 1."""
        if not (self.rewards or call.reward):
            raise ConfigError("environment_factory has no method get_reward; expected one, or reward_funcs")
        call.keywords["agent"] = FactoryAgent(self._factories, schemas, tools, self._computed)

    def adapted(
        self, keys: Mapping[str, Any], own: Mapping[str, object], trl: GrpoArguments | None, findings: Findings
    ) -> dict[str, object]:
        """Return the `keys` of the call as the agent needs them. `own` are those that it names itself."""
        if trl and trl.max_steps < 0 and not (self._has_data or has_budget(own)):
            findings.refuse("environment_factory without train_dataset has no epochs; expected max_steps")
        findings.notes += [NOTES[name] for name in ("environments", "instances", "results", "cut_calls")]
        found = dict(keys)
        if iterations := found.pop(ITERATIONS, 0):
            found["environment.args"] = {"max_iterations": iterations}
        batch: list[Any] = [found.get(f"allocation.{key}") for key in ("prompts_per_step", "rollouts_per_prompt")]
        if all(isinstance(size, int) for size in batch):  # servers of environments are sized for TRL's batch
            found.setdefault("environment.max_in_flight", math.prod(batch))
        if self._reads_progress and "learner.max_skipped" not in own:
            found["learner.max_skipped"] = NEVER
        return found

    def _numbered(self, data: Any, name: str) -> Any:  # noqa: ANN401
        if data is None or isinstance(data, Mapping):
            return data and {key: self._numbered(rows, f"{name}[{key!r}]") for key, rows in data.items()}
        sized = hasattr(data, "__len__") and not isinstance(data, str | PathLike)
        rows = data.to_dict("records") if hasattr(data, "iloc") else list(data) if sized else [data]
        for number, row in enumerate(rows):
            if not isinstance(row, Mapping):
                raise DataError(f"{name} has {shown(row)}; expected a Dataset or dicts with environment_factory")
            if None not in self._factories and row.get(CHOICE) not in [*self._factories]:
                raise DataError(
                    f"{name}[{number}] has {CHOICE} = {shown(row.get(CHOICE))}; expected a key of "
                    f"environment_factory: {', '.join(map(repr, self._factories))}"
                )
        return [{**row, REWARDS: f"{name}[{number}]"} for number, row in enumerate(rows)]

    def _stand_in(self, part: Any) -> object:  # noqa: ANN401
        return self._reward(reward_name(part), part) if names_argument(part, "environments") else part

    def _reward(self, name: str, computed: object) -> EnvironmentReward:
        self._computed.append(computed)
        return EnvironmentReward(name, len(self._computed) - 1)


def _schemas(environment: object, tools: Sequence[Any]) -> list[dict[str, Any]]:
    where = f"environment_factory gives a {type(environment).__name__}, which"
    if not callable(getattr(environment, "reset", None)):
        raise ConfigError(f"{where} has no method reset; expected reset(self, **row)")
    try:
        return [schema_of(name, tool) for name, tool in tools_of(environment, tools).items()]
    except ConfigError as error:
        raise ConfigError(error.args[0].replace("environment.tools has", f"{where} has the tool", 1)) from error
