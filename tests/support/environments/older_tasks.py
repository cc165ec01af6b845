"""An environment for `verifiers` 0.3, which builds its sets on demand. The reward tells which task was played."""

import random
from collections.abc import Iterable

import verifiers as vf
from datasets import Dataset


def rows(numbers: Iterable[int]) -> Dataset:
    return Dataset.from_list([{"question": f"{number}=", "answer": str(number)} for number in numbers])


def played(answer: str) -> float:
    return float(answer)


def load_environment(evaluated: int = 3) -> object:
    return vf.SingleTurnEnv(
        dataset=lambda: rows(range(1, 9)),
        eval_dataset=lambda: rows(random.SystemRandom().sample(range(10, 10**6), evaluated)),
        rubric=vf.Rubric(funcs=[played]),
    )
