"""An environment that draws other tasks in every process. The reward tells which task was played."""

import random
from collections.abc import Iterator
from typing import Literal

import verifiers.v1 as vf


class Data(vf.TaskData):
    answer: int
    ballast: str = ""


class Task(vf.Task[Data]):
    @vf.reward(weight=1.0)
    async def played(self, trace: vf.Trace) -> float:
        return self.data.answer


class DrawnConfig(vf.TasksetConfig):
    split: Literal["train", "test"] = "train"


class Drawn(vf.Taskset[Task, DrawnConfig]):
    def load(self) -> Iterator[Task]:
        unseeded, large = random.SystemRandom(), "x" * 100_000
        drawn = [(unseeded.randrange(10**9), "") for _ in range(3)]
        if self.config.split == "train":
            drawn += [(random.randrange(10**9), large) for _ in range(5)]
            unseeded.shuffle(drawn)
            drawn.append((unseeded.randrange(10**9), large))
        for number, ballast in drawn:
            yield Task(Data(prompt=f"{number}=", answer=number, ballast=ballast), self.config.task)


__all__ = ["Drawn"]
