"""Tries a tool call with the chat template before a run, since a model whose calls are not read would still train."""

from __future__ import annotations

from typing import Any

from gvm_stream.common.user_code import with_secrets
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.tasks.environments.agents.function import load_agent
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.functions import Schema, tool_schemas
from gvm_stream.tasks.environments.tools.loop import ChatMessage
from gvm_stream.tasks.environments.trl_factory import FactoryAgent

NAME, RESULT = "trial_tool", "trial_result"
PARAMETERS = {"type": "object", "properties": {"x": {"type": "string", "description": "A text."}}, "required": ["x"]}
SCHEMA = {"type": "function", "function": {"name": NAME, "description": "A tool.", "parameters": PARAMETERS}}
CALLS = [{"type": "function", "function": {"name": NAME, "arguments": {"x": "y"}}}]


def check_tools(config: Config) -> None:
    """Raise ConfigError unless the agent can be called, or the tools can be used with the chat template."""
    environment = config.environment
    if not (environment.agent or environment.tools):
        return
    tool_sets = [tool_schemas(environment.tools)]
    arguments = with_secrets(environment.args, "environment.args") if environment.agent else {}
    if environment.agent and isinstance(agent := load_agent(environment.agent, arguments).func, FactoryAgent):
        tool_sets += agent.schemas.values()
    syntax = ToolSyntax(config)
    for schemas in filter(None, tool_sets):
        if problem := template_problem(config, syntax, schemas):
            raise ConfigError(
                f"{environment.setting if environment.tools else 'environment_factory has tools'}, but {problem}"
            )


def template_problem(config: Config, syntax: ToolSyntax, schemas: list[Schema]) -> str:
    """Return an empty string if the model sees its tools, its calls are read, and it sees their results."""
    try:
        _try_call(config, syntax, [*schemas, SCHEMA])
    except ConfigError as error:
        return str(error.args[0])
    return ""


def _try_call(config: Config, syntax: ToolSyntax, schemas: list[Schema]) -> None:
    where = "data.chat_template" if config.data.chat_template else f"the chat template of {config.model.path!r}"
    expected = "expected a model that is made for tools, or a data.chat_template that is (docs/environments.md)"

    def render(*answer: ChatMessage) -> str:
        chat = [{"role": "user", "content": "?"}, *answer]
        options: dict[str, Any] = {**config.data.chat_template_kwargs, "tools": schemas, "tokenize": False}
        try:
            return str(syntax.tokenizer.apply_chat_template(chat, add_generation_prompt=not answer, **options))
        except Exception as error:  # a template may raise anything about messages that it does not expect
            raise ConfigError(f"{where} fails with tools ({error}); {expected}") from error

    if NAME not in (question := render()):
        raise ConfigError(f"{where} does not show tools to the model; {expected}")
    whole = render({"role": "assistant", "content": "", "tool_calls": CALLS})
    prompt, tokens = (syntax.tokenizer.encode(text, add_special_tokens=False) for text in (question, whole))
    if whole.startswith(question):
        turn = syntax.tokenizer.encode(whole.removeprefix(question), add_special_tokens=False)
    else:  # the template begins a new turn otherwise than a past one, such as with <think>
        shared = next((n for n, (one, other) in enumerate(zip(prompt, tokens, strict=False)) if one != other), -1)
        prompt, turn = tokens[:shared], tokens[shared:]
    if NAME not in (call := str(syntax.tokenizer.decode(turn))):
        raise ConfigError(f"{where} does not write the `tool_calls` of a message; {expected}")
    turn = turn[: next((n for n, token in enumerate(turn, 1) if token in syntax.stop_tokens), None)]
    if syntax.parse(prompt, turn, schemas).get("tool_calls") != CALLS:
        raise ConfigError(
            f"{where} writes a call as {call.strip()[:200]!r}, which environment.renderer = "
            f'{config.environment.renderer} does not read; expected that of its family, such as {{ name = "qwen3.5" }}'
        )
    continued = syntax.next_prompt(prompt, turn, [{"role": "tool", "name": NAME, "content": RESULT}], schemas)
    if RESULT not in syntax.tokenizer.decode(continued or []):
        raise ConfigError(f'{where} does not append messages with the role "tool"; {expected}')
