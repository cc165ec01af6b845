"""An environment whose reward depends on `faulty_service.py`."""

import verifiers.v1 as vf
from faulty_service import PROMPTS, service


class FaultyTask(vf.Task[vf.TaskData]):
    @vf.reward(weight=1.0)
    async def served(self, trace: vf.Trace) -> float:
        if "@" in self.data.prompt:
            raise ValueError("there is no answer")
        return await service(self.data.prompt)


class FaultyConfig(vf.TasksetConfig):
    heldout: bool = False


class FaultyTaskset(vf.Taskset[FaultyTask, FaultyConfig]):
    def load(self):
        for index, prompt in enumerate(PROMPTS if self.config.heldout else ["W"]):
            yield FaultyTask(vf.TaskData(idx=index, prompt=prompt), self.config.task)


class OneTurn(vf.SingleAgentEnv):
    async def run(self, task: FaultyTask, agents: vf.Agents) -> None:
        async with agents.agent.interaction(task) as interaction:
            await interaction.turn()


__all__ = ["FaultyTaskset", "OneTurn"]
