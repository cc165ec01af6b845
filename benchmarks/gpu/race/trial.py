"""What an arm is given, and the figures that all trainers report."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.gpu.race.tasks import Task

ROLLOUTS = 256
"""Number of rollouts for which times are given."""
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "VLLM_HOST_IP": "127.0.0.1"}


class Trial(NamedTuple):
    task: Task
    model: str
    steps: int
    seed: int
    folder: Path
    keys: dict[str, Any]
    turn: Path | None
    started: float
    """Time of the command."""

    def take_turn(self) -> None:
        """Wait until no other run is timed. The turn ends with the process, which frees its memory then."""
        if self.turn:
            fcntl.flock(os.open(self.turn, os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX)


class Batch(NamedTuple):
    """The totals of a run when a batch has been trained on."""

    time: float
    tokens: int
    rollouts: int


def point(step: int, accuracy: float, batches: Sequence[Batch], started: float) -> dict[str, float]:
    """Return an evaluation, with the seconds from the command until its weights were trained."""
    seconds = batches[step - 1].time - started if step else 0.0
    return {"step": step, "seconds": round(seconds, 1), "accuracy": round(accuracy, 3)}


def pace(batches: Sequence[Batch], started: float) -> dict[str, float]:
    """Return the figures of a run. Its steady state is the last two thirds of its batches."""
    first, last = batches[len(batches) // 3], batches[-1]
    seconds, tokens, rollouts = (end - begin for begin, end in zip(first, last, strict=True))
    return {
        "batches": len(batches),
        "rollouts": last.rollouts,
        "first_batch_s": round(batches[0].time - started, 1),
        "training_s": round(last.time - batches[0].time, 1),
        "s_per_256": round(ROLLOUTS * seconds / rollouts, 3),
        "length": round(tokens / rollouts),
    }
