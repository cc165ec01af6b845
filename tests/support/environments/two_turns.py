"""An environment with two turns and a reward that random weights earn, too."""

from collections.abc import Iterator

import verifiers.v1 as vf


class ParityTask(vf.Task[vf.TaskData]):
    @vf.reward(weight=1.0)
    async def parity(self, trace: vf.Trace) -> float:
        return sum((trace.last_reply or "").encode()) % 2


class ParityTaskset(vf.Taskset[ParityTask, vf.TasksetConfig]):
    def load(self) -> Iterator[ParityTask]:
        for index in range(64):
            yield ParityTask(vf.TaskData(idx=index, prompt=f"{index}+1"), self.config.task)


class TwoTurns(vf.SingleAgentEnv):
    async def run(self, task: ParityTask, agents: vf.Agents) -> None:
        async with agents.agent.interaction(task) as interaction:
            if not (await interaction.turn()).terminated:
                await interaction.turn("?")


__all__ = ["ParityTaskset", "TwoTurns"]
