"""The messages between a worker (`worker.py`) and the process that started it. They travel as frames
(`verify/frames.py`) through the standard input and output of the former.

This folder is imported by the Python installation of the environments, which may have no more than `verifiers` and the
smallest installation of gvm-stream.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from gvm_stream.verify.server_faults import Fault
from gvm_stream.verify.verdict import VerdictScored

Split = Literal["train", "heldout"]
STOP_S = 10.0
"""Longest time in seconds that a process may take to end. After that it is killed with all processes it has started."""
NO_ROOM, INVALID = "context_length_exceeded", "invalid_value"
"""Error codes of OpenAI."""


def encodable(text: str) -> str:
    """Return a text without lone surrogates, which no message can carry."""
    return text.encode(errors="replace").decode()


class EnvironmentMessage(msgspec.Struct, frozen=True, kw_only=True):
    pass


# --- to the environments -----------------------------------------------------------------------------------------


class Setup(EnvironmentMessage, tag="setup", frozen=True, kw_only=True):
    """First message: what to load."""

    id: str
    args: dict[str, Any]
    heldout_args: dict[str, Any]
    options: dict[str, Any]
    renderer: dict[str, Any]
    size: int
    """Largest number of tasks of each split."""
    model: str
    """Path or hub name of the model, for its tokenizer and chat template."""
    longest: int
    """Largest number of tokens that the model may see at once."""
    tokenizer: str = ""
    """Folder with the tokenizer, if it is not that of `model`: of a revision, or of an adapter."""
    template_kwargs: dict[str, Any] = {}
    """Arguments of `apply_chat_template`: the template's variables, and `chat_template` if it is the user's."""
    end_tokens: tuple[int, ...] = ()
    """End tokens that the files of the model name."""
    tools: tuple[str, ...] = ()
    """Import paths of the functions, for a process that calls tools."""
    describe_tools: bool = True
    """Whether `Ready` is to have their schemas, for which transformers takes seconds to import."""
    timeout_s: float = 0.0
    """Longest time in seconds of a tool call."""
    agent: str = ""
    """Import path of the function, for a process that runs an agent."""
    loop_state: str = ""
    """Path of the file that holds the `LoopState`. It is removed when the worker is ready."""


class Ping(EnvironmentMessage, tag="ping", frozen=True, kw_only=True):
    """Makes an idle event loop take a step, which tells it from a blocked one."""


class ListTasks(EnvironmentMessage, tag="list", frozen=True, kw_only=True):
    """Asks for all tasks. The answer is `Tasks`."""


class Begin(EnvironmentMessage, tag="begin", frozen=True, kw_only=True):
    """Begins a rollout of a task. The answers are a `Turn` whenever the model is to generate, and `EpisodeEnded`."""

    rollout: int
    split: Split = "train"
    task: int = 0
    key: str = ""
    data: str = ""
    """Task content as JSON, as in `Task`. Prompts of older runs have neither `key` nor `data`, and go by the number.
    For an agent, this and the following fields are those of `VerifyItem`."""
    step: int = 0
    max_steps: int = 1
    epoch: float = 0.0


class ChatResponse(EnvironmentMessage, tag="reply", frozen=True, kw_only=True):
    """The answer to a `ChatRequest`: the body of the HTTP response, or the problem and its error code."""

    turn: int
    body: bytes = b""
    stream: bool = False
    problem: str = ""
    code: str = ""


class TurnCompletion(EnvironmentMessage, tag="said", frozen=True, kw_only=True):
    """The model's completion: the answer to a `Turn`."""

    turn: int = 0
    tokens: tuple[int, ...] = ()
    """The sampled tokens or, after a stop string, those of the text before it."""
    logprobs: tuple[float, ...] = ()
    truncated: bool = False
    """True if the completion was truncated at `max_tokens`."""
    problem: str = ""
    """Why the model cannot generate. With `truncated`, there is no room for another token."""
    with_stop: tuple[int, ...] = ()
    """The sampled tokens, if they end with a stop string."""

    @property
    def sampled(self) -> tuple[int, ...]:
        return self.with_stop or self.tokens


class EndEpisode(EnvironmentMessage, tag="end", frozen=True, kw_only=True):
    """Ends a rollout with its tools. The answer is `EpisodeEnded`, unless the rollout has ended already."""

    rollout: int


class ToolCall(EnvironmentMessage, tag="call", frozen=True, kw_only=True):
    """Calls a tool. The answer is `ToolResult`. `EndEpisode` cancels the call of an `async` function."""

    rollout: int
    """Number of the call, which takes the place of a rollout in a process that calls tools."""
    name: str
    arguments: str
    """A JSON object."""


# --- from the environments ---------------------------------------------------------------------------------------


class Ready(EnvironmentMessage, tag="ready", frozen=True, kw_only=True):
    """The environment is loaded, or cannot be."""

    problem: str = ""
    schemas: list[dict[str, Any]] = []
    """JSON schemas of `Setup.tools`."""
    concurrent: tuple[str, ...] = ()
    """Names of those that are `async`."""


class ToolResult(EnvironmentMessage, tag="result", frozen=True, kw_only=True):
    rollout: int
    text: str
    failed: bool
    """True if the text is that of an exception."""
    fault: Fault = ""


class Task(msgspec.Struct, frozen=True, kw_only=True):
    messages: list[dict[str, str]]
    """The chat with which the task begins."""
    answer: str
    """Reference answer; empty if the task has none."""
    key: str = ""
    """Hash of the task's content."""
    data: str = ""
    """The task's content as JSON; empty if it cannot be made again from that."""


class Tasks(EnvironmentMessage, tag="tasks", frozen=True, kw_only=True):
    train: list[Task]
    heldout: list[Task]
    """Held-out tasks; empty if the environment has none of its own."""
    beyond_size: dict[str, int] = {}
    """Number of tasks that `Setup.size` leaves out, by split."""


class Turn(EnvironmentMessage, tag="turn", frozen=True, kw_only=True):
    """Request to generate the model's next turn."""

    rollout: int = 0
    turn: int = 0
    speaker: str
    """Identity of the conversation. An environment may hold several in a rollout."""
    prompt: tuple[int, ...]
    """All tokens that the model sees."""
    max_tokens: int | None
    stop_token_ids: tuple[int, ...] = ()
    """Tokens with which the renderer takes a turn to be over."""
    fields: dict[str, Any] = {}
    """Further fields of the request, in OpenAI's form."""


class ChatRequest(EnvironmentMessage, tag="chat", frozen=True, kw_only=True):
    """An agent's request for chat completions, as it was sent."""

    rollout: int = 0
    turn: int = 0
    body: bytes
    rendered: list[int] = []
    """Tokens of the whole conversation, if the worker has rendered it."""


class AgentResult(msgspec.Struct, frozen=True, kw_only=True):
    """Return value of an agent."""

    verdict: VerdictScored | None = None
    response: str | None = None
    messages: str = ""
    """A JSON list, or empty."""
    columns: str = ""
    """Values that reward functions get in place of those of the row, as a JSON object, or empty."""


class EpisodeEnded(EnvironmentMessage, tag="ended", frozen=True, kw_only=True):
    rollout: int
    reward: float = 0.0
    parts: dict[str, float] = {}
    """Reward components by name, each with its weight applied."""
    scores: dict[str, float] = {}
    """The reward components before their weights, and the metrics, by name."""
    speakers: tuple[str, ...] = ()
    """Conversations whose tokens may be trained on."""
    problem: str = ""
    """Why there is no reward; empty if there is one."""
    traceback: str = ""
    origin: str = ""
    """Type and line of the exception, which its repetitions share."""
    blame: Literal["", "limit", "mistake"] = ""
    """Whether the exception says that the model has reached a limit of the agent, or has made a mistake."""
    result: AgentResult | None = None
    fault: Fault = ""


ToEnvironment = Setup | ListTasks | Begin | TurnCompletion | ChatResponse | EndEpisode | ToolCall | Ping
FromEnvironment = Ready | Tasks | Turn | ChatRequest | EpisodeEnded | ToolResult
