"""An environment whose task may reach one host only."""

import verifiers.v1 as vf


class FencedTaskset(vf.Taskset[vf.Task, vf.TasksetConfig]):
    def load(self) -> list[vf.Task]:
        network = vf.NetworkPolicyConfig(allow=["example.org"])
        return [vf.Task(vf.TaskData(prompt="1+2=", network=network), self.config.task)]


__all__ = ["FencedTaskset"]
