"""TRL's `environment_factory` as an agent.

An instance may hold connections and files, so rewards that read it are computed here, before it is used again. Their
values travel in a column to `EnvironmentReward`, which stands for them among the run's reward functions.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from gvm_stream.tasks.environments.notices import Notices
from gvm_stream.tasks.environments.tools.functions import Schema, Tool
from gvm_stream.tasks.environments.tools.loop import ChatMessage, tool_loop
from gvm_stream.tasks.environments.tools.results import error_text, result_text
from gvm_stream.verify.reward.logged import Logged
from gvm_stream.verify.reward_function import MESSAGES, signature_of, trainer_state

if TYPE_CHECKING:
    from openai import AsyncOpenAI

REWARDS = "environment_rewards"
"""Column with the rewards of an episode. In the data it has the row's number, which keeps equal rows apart."""
CHOICE = "environment"
"""Column with the name of the row's factory, if there are several."""


def tools_of(environment: object, others: Iterable[Tool]) -> dict[str, Tool]:
    """Return the tools by name: `others`, and the public methods. No property is evaluated."""
    names = [name for name, _ in inspect.getmembers(type(environment), inspect.isfunction)]
    methods = [name for name in names if not name.startswith("_") and name not in ("reset", "get_reward")]
    return {tool.__name__: tool for tool in others} | {name: getattr(environment, name) for name in methods}


class EnvironmentReward:
    """The reward function that returns a value which `FactoryAgent` has computed."""

    def __init__(self, name: str, position: int) -> None:
        self.__name__, self._position = name, position

    def __call__(
        self,
        completions: object,
        environment_rewards: Sequence[Any],
        log_metric: Callable[[str, float], None],
        log_extra: Callable[[str, list[str]], None],
    ) -> list[float | None]:
        found: list[Any] = [
            one[self._position] if isinstance(one, list) else (None, {}, {}) for one in environment_rewards
        ]
        for _, metrics, _ in found:
            for name, value in metrics.items():
                log_metric(name, value)
        for name in dict.fromkeys(name for _, _, columns in found for name in columns):
            log_extra(name, [", ".join(columns.get(name, ())) for _, _, columns in found])
        return [reward for reward, _, _ in found]


class Instance:
    """An environment with the one thread in which all its plain methods run, as a SQLite connection requires."""

    def __init__(self) -> None:
        self.environment: Any = None
        self._thread = ThreadPoolExecutor(1)

    async def run(self, function: Callable[..., Any], /, **arguments: object) -> Any:  # noqa: ANN401
        def call() -> object:
            try:
                return function(**arguments)
            except (StopIteration, SystemExit) as error:  # these would stall or end the event loop
                raise RuntimeError(str(error) or type(error).__name__) from error

        try:
            result = await asyncio.wrap_future(self._thread.submit(call))
        except asyncio.CancelledError as error:  # its traceback lacks the frames of the thread
            error.add_note(f"It was waiting for {getattr(function, '__qualname__', type(function).__name__)}.")
            raise
        return await result if inspect.isawaitable(result) else result

    def when_idle(self, action: Callable[[Instance], None]) -> None:
        self._thread.submit(action, self)


@dataclass
class FactoryAgent:
    factories: Mapping[str | None, Callable[[], object]]
    """The factories by their names in the column `CHOICE`. A single one has the name None."""
    schemas: Mapping[str | None, list[Schema]]
    tools: Sequence[Tool]
    rewards: Sequence[Callable[..., object] | list[str | None]]
    """Functions that take `environments`, or the names of the factories whose `get_reward` is one reward."""
    _idle: dict[str | None, list[Instance]] = field(default_factory=lambda: defaultdict(list))

    @cached_property
    def _notices(self) -> Notices:
        return Notices()

    async def __call__(self, row: dict[str, Any], client: AsyncOpenAI, max_iterations: int = 0) -> dict[str, object]:
        name = None if None in self.factories else row[CHOICE]
        row, idle = {key: value for key, value in row.items() if key != REWARDS}, self._idle[name]
        instance = idle.pop() if idle else Instance()
        if instance.environment is None:
            instance.environment = await instance.run(self.factories[name])
        try:  # an instance that raises is not used again
            result = await self._play(instance, name, row, client, max_iterations)
        except asyncio.CancelledError:
            instance.when_idle(idle.append)
            raise
        idle.append(instance)
        return result

    async def _play(
        self, instance: Instance, name: str | None, row: dict[str, Any], client: AsyncOpenAI, max_iterations: int
    ) -> dict[str, object]:
        async def call(tool: str, arguments: dict[str, Any]) -> str:
            try:
                result = await instance.run(tools[tool], **arguments)
            except Exception as error:  # as in TRL, the model is told
                self._notices.tell_tool_error(tool, result := error_text(error))
            return result_text(tool, result)

        environment, tools = instance.environment, tools_of(instance.environment, self.tools)
        given = {key: value for key, value in row.items() if name is None or key != CHOICE}
        prompt = _with_observation(row.get("prompt"), await instance.run(environment.reset, **given))
        chat = ClientChat(client, prompt, self.schemas[name])
        messages = await tool_loop(chat.generate, call, tools, max_iterations)
        columns = {key: value for key, value in row.items() if key not in ("prompt", "completion")}
        columns |= {"prompts": prompt, "completions": messages, "completion_ids": chat.completion_ids}
        rewards = [
            await _function_reward(instance, one, columns)
            if callable(one)
            else (_number(await instance.run(environment.get_reward)) if name in one else None, {}, {})
            for one in self.rewards
        ]
        return {"messages": messages, "columns": {MESSAGES: prompt, REWARDS: rewards}}


class ClientChat:
    """A conversation through a client, with messages in the form of transformers."""

    def __init__(self, client: AsyncOpenAI, prompt: Sequence[ChatMessage], schemas: list[Schema]) -> None:
        self._client, self._messages, self._prompt_tokens = client, [*prompt], 0
        self._tools: dict[str, Any] = {"tools": schemas} if schemas else {}
        self.completion_ids: list[int] = []

    async def generate(self, results: list[ChatMessage]) -> tuple[ChatMessage, bool] | None:
        from openai import BadRequestError

        calls = self._messages[-1]["tool_calls"] if results else ()
        self._messages += [{**one, "tool_call_id": call["id"]} for one, call in zip(results, calls, strict=True)]
        body = {"model": "policy", "messages": self._messages, "return_token_ids": True, **self._tools}
        try:
            reply: Any = await self._client.post("/chat/completions", cast_to=object, body=body)
        except BadRequestError as error:
            if error.code == "context_length_exceeded" and results:
                return None
            raise
        (choice,), prompt = reply["choices"], reply["prompt_token_ids"]
        self._prompt_tokens = self._prompt_tokens or len(prompt)
        self.completion_ids = prompt[self._prompt_tokens :] + choice["token_ids"]
        self._messages.append(message := choice["message"])
        turn: ChatMessage = {"role": "assistant", "content": message["content"] or ""}
        if reasoning := message.get("reasoning_content"):
            turn["reasoning_content"] = reasoning
        for call in message.get("tool_calls") or ():
            function = call["function"] | {"arguments": json.loads(call["function"]["arguments"])}
            turn.setdefault("tool_calls", []).append({"type": "function", "function": function})
        return turn, choice["finish_reason"] == "length"


def _with_observation(prompt: Any, observation: object) -> list[ChatMessage]:  # noqa: ANN401
    """Return the prompt with what `reset` has returned at the end of its last message."""
    last: ChatMessage
    *earlier, last = prompt if prompt and isinstance(prompt, list) else [{"role": "user", "content": prompt or ""}]
    if observation is not None:
        text, content = result_text("reset", observation), last["content"]
        last = {**last, "content": content + (text if isinstance(content, str) else [{"type": "text", "text": text}])}
    return [*earlier, last]


async def _function_reward(
    instance: Instance, function: Callable[..., object], columns: Mapping[str, object]
) -> tuple[float | None, dict[str, float], dict[str, list[str]]]:
    """Return what a function of lists gives one episode, and the metrics and columns that it logs."""
    from gvm_stream.tasks.environments.agents.player import CURRENT

    logged, now = Logged(), CURRENT.get()
    given = {
        **{name: [deepcopy(value)] for name, value in columns.items()},
        "environments": [instance.environment],
        "trainer_state": trainer_state(now.step, now.max_steps, now.epoch),
        "log_metric": logged.log_metric,
        "log_extra": logged.log_extra,
    }
    if (signature := signature_of(function)) and all(
        p.kind is not p.VAR_KEYWORD for p in signature.parameters.values()
    ):
        given = {name: value for name, value in given.items() if name in signature.parameters}
    (reward,) = await instance.run(function, **given)
    return _number(reward), logged.means(), dict(logged.columns)


def _number(reward: Any) -> float | None:  # noqa: ANN401
    return None if reward is None or math.isnan(reward) else float(reward)
