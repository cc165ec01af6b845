"""The keys of the [environment] section with their defaults, bounds and meanings."""

from __future__ import annotations

import json
from os.path import basename
from typing import Annotated, Any

import msgspec
from msgspec import Meta


class EnvironmentSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    id: str = ""
    """Environment of the library `verifiers`, by the name of its installed package. It takes the place of `data` and
    `verifier`. Empty: none."""
    agent: str = ""
    """Function `async fn(row, client)` that plays a rollout through an `AsyncOpenAI` client, as module:name or
    path/file.py:name. It returns a reward, or a response for `verifier`."""
    tools: tuple[str, ...] = ()
    """Functions that the model may call, as module:name or path/file.py:name, with type hints and docstrings. Prompts
    and rewards stay those of `data` and `verifier`."""
    max_tool_calling_iterations: Annotated[int, Meta(ge=0)] = 0
    """Largest number of turns of a rollout whose calls of `tools` are made. 0: as many as fit `sampling.max_tokens`."""
    folder: str = ""
    """Folder with the module of an environment that is not installed as a package."""
    args: dict[str, Any] = {}
    """Fields of the taskset, arguments of `load_environment`, or further arguments of `agent`."""
    heldout_args: dict[str, Any] = {}
    """Options that make the held-out tasks, beside `args`. Empty: the environment's own evaluation set or, if it has
    none, a share of the tasks (`data.heldout_share`)."""
    options: dict[str, Any] = {}
    """Further settings in the form that `verifiers` gives them, for example `agent.harness` and `agent.runtime`."""
    size: Annotated[int, Meta(ge=1)] = 10_000
    """Largest number of tasks of each split; of more, a random sample."""
    renderer: dict[str, Any] = {}
    """How conversations become tokens, in the form of the library `renderers`: `name`, and `tool_parser` for tools.
    Empty: by the name of the model, or by its chat template."""
    python: str = ""
    """Python interpreter that has the environment installed, with gvm-stream. Empty: the producer's own."""
    processes: Annotated[int, Meta(ge=1)] = 1
    """Number of processes for agents, tools or environments in each producer."""
    max_in_flight: Annotated[int, Meta(ge=0)] = 0
    """Largest number of episodes that a producer plays at once. 0: those in its engine, and up to 512 that wait for
    their agent or tools, or `producer.slots` that wait for an environment."""
    timeout_s: Annotated[float, Meta(gt=0)] = 120.0
    """Longest time in seconds that an agent or environment may take between two turns, or to judge, and that a tool
    call may take. A rollout that waits
    longer is a failure if its replies are the cause."""
    second_cost: Annotated[float, Meta(ge=0)] = 0.0
    """What a second costs that a rollout waits for its environment, in tokens. The allocator plans with it."""
    turn_cost: Annotated[float, Meta(ge=0)] = 0.0
    """What a turn costs, in tokens."""

    @property
    def multi_turn(self) -> bool:
        return bool(self.id or self.tools or self.agent)

    @property
    def setting(self) -> str:
        """The key that gives rollouts several turns, with its value, for error messages."""
        if self.tools:
            return f"environment.tools = {json.dumps([basename(path) for path in self.tools])}"
        if self.agent:
            return f'environment.agent = "{basename(self.agent)}"'
        return f'environment.id = "{self.id}"'
