"""Episodes whose tool waits one second, 256 at a time, in a real run with a tiny model that always calls it.

    python -m benchmarks.episodes --json [--ways tools agent] [--steps 8]

The tool notes the time of its calls. Their rate is measured over the middle half of them. The waits allow 256 calls a
second, and the engine one for each turn that it could generate if it never idled; the lower of the two is the limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
import time
from pathlib import Path
from random import random
from typing import Any

import numpy as np

import gvm_stream
from benchmarks.report import finish, free_address, machine, parser
from gvm_stream.unmatched import hide_unmatched

IN_FLIGHT, WAIT_S, CALLS = 256, 1.0, 8
TOOLS = [{"type": "function", "function": {"name": "act"}}]


def run(way: str, model: Path, steps: int) -> dict[str, float]:
    times = model.with_name(f"{way}.txt")

    async def act(way: str) -> str:
        """Wait.

        Args:
            way: How.
        """
        with times.open("a") as file:
            file.write(f"{time.time()}\n")
        await asyncio.sleep(WAIT_S)
        return "W"  # after which the model calls again

    async def agent(row: dict[str, str], client: Any) -> None:  # noqa: ANN401
        chat: list[object] = [{"role": "user", "content": row["prompt"]}]
        for left in range(CALLS, -1, -1):
            reply = (await client.chat.completions.create(model="any", messages=chat, tools=TOOLS)).choices[0].message
            if left:
                chat += [reply, {"role": "tool", "tool_call_id": reply.tool_calls[0].id, "content": await act("well")}]

    def reward(response: str) -> bool:
        return random() < 0.5

    rows = [{"prompt": f"{number} W"} for number in range(1000)]
    keys = {"metrics.port": 0, "stream.address": free_address(), "eval.prompts": 1, "eval.samples": 1}
    keys |= {"eval.every_steps": 0, "max_in_flight": IN_FLIGHT, "prompts_per_step": 16, "max_lag": 4, "lr": 1e-9}
    given = {"agent": agent} if way == "agent" else {"tools": [act], "max_tool_calling_iterations": CALLS}
    given |= {"recipe": "grpo", "steps": steps, "max_tokens": 64, "output_dir": model.with_name(way)}
    with contextlib.redirect_stdout(sys.stderr):
        report = gvm_stream.train(model, rows, reward, config=keys, **given).report
    starts, costs = np.sort(np.loadtxt(times)), report["costs"]
    middle = starts[len(starts) // 4 : -len(starts) // 4]
    rate = (len(middle) - 1) / (middle[-1] - middle[0])
    of_engine = report["rollouts"] / steps * CALLS / costs["batch_seconds"]["generation"]
    return {
        "calls_per_second": rate,
        "waits_allow": IN_FLIGHT / WAIT_S,
        "engine_allows": of_engine,
        "share_of_what_waits_allow": rate / (IN_FLIGHT / WAIT_S),
        "share_of_the_limit": rate / min(IN_FLIGHT / WAIT_S, of_engine),
        "most_calls_at_once": int((np.searchsorted(starts, starts + WAIT_S) - np.arange(len(starts))).max()),
        "measured_wait_of_an_episode": costs["episode"],
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--ways", nargs="+", choices=["tools", "agent"], default=["tools", "agent"])
    arguments.add_argument("--steps", type=int, default=8)
    options = arguments.parse_args()
    hide_unmatched()
    from tests.support.tool_model import save_tool_model

    with tempfile.TemporaryDirectory(prefix="gvm-episodes-") as folder:
        model = save_tool_model(Path(folder) / "model")
        ways = {way: run(way, model, options.steps) for way in options.ways}
    finish({"benchmark": "episodes", "machine": machine(), "ways": ways}, as_json=options.json)


if __name__ == "__main__":
    main()
