"""Chain arithmetic with a second chance: after a wrong answer, the question is asked again.

This is an environment as the library `verifiers` (0.5) defines them. Nothing in it knows about gvm-stream.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import verifiers.v1 as vf

QUESTIONS = Path(__file__).resolve().parents[1] / "arithmetic"


def is_right(reply: str, answer: str) -> bool:
    return reply.rpartition("####")[2].strip() == answer


class SumData(vf.TaskData):
    answer: str


class SumTask(vf.Task[SumData]):
    @vf.reward(weight=1.0)
    async def right(self, trace: vf.Trace) -> float:
        return float(is_right(trace.last_reply or "", self.data.answer))


class SecondChanceConfig(vf.TasksetConfig):
    split: Literal["train_more", "heldout"] = "train_more"


class SecondChanceTaskset(vf.Taskset[SumTask, SecondChanceConfig]):
    def load(self) -> Iterator[SumTask]:
        for index, line in enumerate((QUESTIONS / f"{self.config.split}.jsonl").read_text().splitlines()):
            row = json.loads(line)
            yield SumTask(SumData(idx=index, prompt=row["prompt"], answer=row["answer"]), self.config.task)


class SecondChance(vf.SingleAgentEnv):
    async def run(self, task: SumTask, agents: vf.Agents) -> None:
        async with agents.agent.interaction(task) as interaction:
            first = await interaction.turn()
            if not first.terminated and not is_right(first.last_reply, task.data.answer):
                await interaction.turn(task.data.prompt)


__all__ = ["SecondChance", "SecondChanceTaskset"]
