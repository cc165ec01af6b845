"""Time on `slots` to the held-out accuracy that TRL's GRPOTrainer has after 30 minutes on one core.

    python -m benchmarks.real_tasks.half_hour FOLDER KEEP --json

Times are CPU seconds of all processes, which is the wall time on one core that does nothing else. `gvm_stream.train`
has its defaults and is charged for its start-up; TRL is not. Neither is charged for evaluations. Finished runs are
kept in the folder KEEP, and are not made again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from benchmarks.trl_run import TrlSetting, pauses

TRL, TRL_SECONDS = TrlSetting(4, 8, 1, 2e-5, threads=1), (900, 1800)
"""The best setting of `race.py`, and the times at which it is judged."""
JUDGED = 400, 2
"""Held-out prompts, and samples of each."""


def trl_weights(folder: Path, seed: int, own: Path) -> Iterator[tuple[float, Path]]:
    file = own / "weights.safetensors"
    arguments = ["benchmarks.real_tasks.with_trl", folder, "slots", seed, json.dumps(TRL), file, TRL_SECONDS[0]]
    for seconds, _ in zip(TRL_SECONDS, pauses(list(map(str, arguments))), strict=False):
        yield seconds, file
