"""An environment whose tasks go well or badly, each in its own way."""

import asyncio
import os
import time

import verifiers.v1 as vf

from tests.support.environments.ways import WAYS


class Data(vf.TaskData):
    way: str


class Task(vf.Task[Data]):
    @vf.reward(weight=0.5)
    async def answered(self, trace: vf.Trace) -> float:
        return float(trace.num_turns > 0)

    @vf.reward(weight=0.25)
    async def turns(self, trace: vf.Trace) -> float:
        return float(trace.num_turns)


class OddTaskset(vf.Taskset[Task, vf.TasksetConfig]):
    def load(self) -> list[Task]:
        return [Task(Data(idx=i, prompt="1+2=", way=way), self.config.task) for i, way in enumerate(WAYS)]


class Odd(vf.SingleAgentEnv):
    async def run(self, task: Task, agents: vf.Agents) -> None:
        way = task.data.way
        async with agents.agent.interaction(task) as interaction:
            await interaction.turn()
            if way == "two turns":
                await interaction.turn("3+4=")
            elif way == "new context":
                interaction.trace.nodes[-1].message.content = "something else"
                await interaction.turn("3+4=")
            elif way == "too long":
                while not (await interaction.turn("5+6=" * 10)).terminated:
                    pass
            elif way == "raises":
                raise RuntimeError("the tool is broken")
            elif way == "waits":
                await asyncio.sleep(1000)
            elif way == "blocks":
                time.sleep(1000)  # noqa: ASYNC251
            elif way == "exits":
                os._exit(1)
            elif way == "drops":
                interaction.trace.drop("the judge is unsure")
            elif way == "bad format":
                interaction.trace.stop("format_violation")


__all__ = ["Odd", "OddTaskset"]
