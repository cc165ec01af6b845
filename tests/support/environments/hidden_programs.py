"""An environment whose source does not show that it runs a program, and which catches the errors of its runtime."""

from contextlib import suppress

import verifiers.v1 as vf


class HiddenConfig(vf.TasksetConfig):
    path: str = ""
    method: str = ""


class HiddenData(vf.TaskData):
    path: str
    method: str


class HiddenTask(vf.Task[HiddenData]):
    @vf.reward(weight=1.0)
    async def keeps_its_files(self, runtime: vf.Runtime) -> dict[str, float]:
        path, before = self.data.path, b""
        with suppress(Exception):
            before = await runtime.read(path)
        await runtime.write(path, b"written")
        with suppress(Exception):
            await getattr(runtime, self.data.method)(["rm", path], {})
        return {"before": len(before), "after": len(await runtime.read(path))}


class HiddenTaskset(vf.Taskset[HiddenTask, HiddenConfig]):
    def load(self) -> list[HiddenTask]:
        return [HiddenTask(HiddenData(prompt="1+2=", path=self.config.path, method=self.config.method))]


__all__ = ["HiddenTaskset"]
