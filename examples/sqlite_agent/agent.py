"""The agent. It knows nothing of training, and works with any client of OpenAI's form."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from agents import (
    Agent,
    FunctionTool,
    MaxTurnsExceeded,
    ModelBehaviorError,
    OpenAIChatCompletionsModel,
    RunContextWrapper,
    Runner,
    function_tool,
    set_tracing_disabled,
)
from openai import AsyncOpenAI

set_tracing_disabled(True)


def lookup_in(table: str) -> FunctionTool:
    def lookup(run: RunContextWrapper[str], code: str) -> str:
        with closing(sqlite3.connect(run.context)) as database:
            found = database.execute(f"SELECT name FROM {table} WHERE code = ?", (code,)).fetchone()
        return found[0] if found else "unknown"

    return function_tool(lookup, name_override=table, description_override=f"Return the name of a {table}.")


TOOLS = [lookup_in(table) for table in ("country", "currency", "language")]


async def answer(question: str, client: AsyncOpenAI, database: str) -> str:
    agent = Agent(name="Codes", tools=TOOLS, model=OpenAIChatCompletionsModel("policy", client))
    try:
        return (await Runner.run(agent, question, context=database, max_turns=2)).final_output
    except (MaxTurnsExceeded, ModelBehaviorError):  # the model's own mistakes are wrong answers
        return ""
