"""Trains the agent on a CPU. After a crash or Ctrl-C, the same command goes on.

pip install -c constraints-cpu.txt -e '.[agents]' && pip install openai-agents pycountry
python -m examples.sqlite_agent runs/sqlite
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from openai import AsyncOpenAI

import gvm_stream
from examples.sqlite_agent.agent import answer
from examples.sqlite_agent.task import rows, write_database
from gvm_stream.dependencies.unmatched import hide_unmatched

KEYS = {
    "run.steps": 6,
    "sampling.max_tokens": 64,
    "data.max_prompt_tokens": 64,
    "allocation.prompts_per_step": 8,
    "allocation.max_lag": 0,
    "learner.lr": 3e-5,
    "learner.mini_batches": 2,
    "learner.checkpoint_every": 3,
    "eval.prompts": 60,
    "eval.samples": 1,
    "eval.every_steps": 0,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="for the database, the warmed-up model and the runs")
    parser.add_argument("--name", default="run", help="the run's own folder in it")
    parser.add_argument("--config", type=json.loads, default={}, help="further keys, as JSON")
    options = parser.parse_args()
    (folder := options.folder.absolute()).mkdir(parents=True, exist_ok=True)
    write_database(database := folder / "codes.sqlite")
    if not (model := folder / "model").exists():
        hide_unmatched()
        from examples.sqlite_agent.warm_up import warm_up

        warm_up(model)

    async def agent(row: dict[str, str], client: AsyncOpenAI) -> float:
        return float((await answer(row["question"], client, str(database))).strip() == row["answer"])

    result = gvm_stream.train(
        model,
        rows("train"),
        agent=agent,
        eval_data=rows("heldout"),
        output_dir=folder / options.name,
        resume=True,
        config=KEYS | options.config,
    )
    print(f"held-out reward: {result.reward_before:.2f} before, {result.reward_after:.2f} after")


if __name__ == "__main__":
    main()
