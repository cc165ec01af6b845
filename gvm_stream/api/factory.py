"""Turns a call with TRL's `environment_factory` into one with an agent."""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any

from gvm_stream.api.findings import shown
from gvm_stream.api.inputs import reward_name, weighted_parts
from gvm_stream.api.trl_convention import names_argument
from gvm_stream.environments.factory import CHOICE, REWARDS, EnvironmentReward, FactoryAgent, tools_of
from gvm_stream.environments.tools.functions import schema_of
from gvm_stream.errors import ConfigError, DataError

if TYPE_CHECKING:
    from gvm_stream.api.arguments import Arguments

ROWS, HELD_OUT_ROWS = 1024, 16
"""Numbers of empty rows for environments that make their own tasks."""
ITERATIONS = "environment.max_tool_calling_iterations"


class FactoryCall:
    """Changes the rows, the rewards and the keywords of `call`. Raises ConfigError or DataError."""

    def __init__(self, given: Any, call: Arguments) -> None:  # noqa: ANN401
        self._factories = dict(given) if isinstance(given, Mapping) else {None: given}
        if not self._factories or not all(map(callable, self._factories.values())):
            raise ConfigError(f"environment_factory = {shown(given)}: expected a class, a function or a dict of them")
        if call.keywords.get("agent") is not None:
            raise ConfigError("agent and environment_factory exclude each other; expected one of them")
        tools = call.keywords.pop("tools", None) or []
        if not isinstance(tools, list | tuple) or not all(hasattr(tool, "__name__") for tool in tools):
            raise ConfigError(f"tools = {shown(tools)}: expected a list of functions beside environment_factory")
        self.has_data = call.data is not None
        if not self.has_data:
            call.data = [{}] * ROWS
            call.eval_data = [{}] * HELD_OUT_ROWS if call.eval_data is None else call.eval_data
        call.data, call.eval_data = self._numbered(call.data, "data"), self._numbered(call.eval_data, "eval_data")
        self._computed: list[Any] = []
        if call.reward is not None:
            parts = [(self._stand_in(part), weight) for part, weight in weighted_parts(call.reward)]
            call.reward = dict(parts) if isinstance(call.reward, Mapping) else [part for part, _ in parts]
        self.reads_progress = any(names_argument(part, "trainer_state") for part in self._computed)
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

    def adapted(self, keys: Mapping[str, Any]) -> dict[str, object]:
        """Return the keys of the call as the agent needs them."""
        found = dict(keys)
        if iterations := found.pop(ITERATIONS, 0):
            found["environment.args"] = {"max_iterations": iterations}
        batch: list[Any] = [found.get(f"allocation.{key}") for key in ("prompts_per_step", "rollouts_per_prompt")]
        if all(isinstance(size, int) for size in batch):  # servers of environments are sized for TRL's batch
            found.setdefault("environment.max_in_flight", math.prod(batch))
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
