"""An environment whose task has a tool, which runs in a server of its own."""

import verifiers.v1 as vf


class Tools(vf.Toolset[vf.ToolsetConfig]):
    TOOL_PREFIX = None

    @vf.tool
    def act(self, way: str) -> str:
        """Act."""
        return f"{way} 7"


class ToolTask(vf.Task[vf.TaskData]):
    @classmethod
    def toolsets(cls, config: vf.TaskConfig) -> list[vf.Toolset]:
        return [Tools(vf.ToolsetConfig())]

    @vf.reward(weight=1.0)
    async def saw_the_result(self, trace: vf.Trace) -> float:
        return float(trace.last_reply == "!")  # what `tool_model` says after a 7


class ToolTaskset(vf.Taskset[ToolTask, vf.TasksetConfig]):
    def load(self) -> list[ToolTask]:
        return [ToolTask(vf.TaskData(prompt="W"), self.config.task)]


__all__ = ["ToolTaskset"]

if __name__ == "__main__":
    Tools.run()
