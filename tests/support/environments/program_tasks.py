"""An environment whose reward runs a program."""

import verifiers.v1 as vf


async def succeeds(box: vf.Runtime, path: str) -> bool:
    return (await box.run(["touch", path], {})).exit_code == 0


class ProgramConfig(vf.TasksetConfig):
    path: str = ""


class ProgramTask(vf.Task[vf.TaskData]):
    @vf.reward(weight=1.0)
    async def passes(self, runtime: vf.Runtime) -> float:
        return float(await succeeds(runtime, self.data.name))


class ProgramTaskset(vf.Taskset[ProgramTask, ProgramConfig]):
    def load(self) -> list[ProgramTask]:
        return [ProgramTask(vf.TaskData(prompt="1+2=", name=self.config.path), self.config.task)]


__all__ = ["ProgramTaskset"]
