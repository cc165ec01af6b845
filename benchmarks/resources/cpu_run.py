"""Peak memory and CPU time of an untuned run of SmolLM2-135M-Instruct on a CPU, through `train`. It needs Linux.

A process's peak is the kernel's high-water mark of its resident memory. The peak of all together is the largest sum
that was sampled, in which pages that processes share count for each of them.

    python -m benchmarks.resources.cpu_run --json [--batches 3] [--max-tokens 48] [--padding 0] [KEY=JSON ...]
"""

from __future__ import annotations

import json
import os
import re
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

import gvm_stream
from benchmarks.common.report import finish, free_address, machine, parser
from benchmarks.common.sources import Row
from benchmarks.common.tasks import MODEL
from benchmarks.quality.long_races import instructions

INTERVAL_S = 0.2
HELD_OUT = 4
GB = 1e9


class Peaks(threading.Thread):
    """Watches this process and its descendants."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.done = threading.Event()
        self.processes: dict[int, dict[str, Any]] = {}
        self.together = 0
        self.own_seconds = 0.0

    def run(self) -> None:
        root = psutil.Process()
        while not self.done.wait(INTERVAL_S):
            resident = sum(self._sample(process) for process in [root, *root.children(recursive=True)])
            self.together = max(self.together, resident)
        self.own_seconds = time.thread_time()

    def _sample(self, process: psutil.Process) -> int:
        """Note the peak and the CPU time of a process, and return its resident bytes."""
        with suppress(psutil.Error, OSError):
            if peak := re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{process.pid}/status").read_text()):
                self.processes[process.pid] = {
                    "process": _name(process),
                    "peak_gb": round(1024 * int(peak[1]) / GB, 2),
                    "cpu_s": round(sum(process.cpu_times()[:2]), 1),
                }
                return process.memory_info().rss
        return 0


def _name(process: psutil.Process) -> str:
    role = re.search(r"\b(learner|producer|allocator|verify)\b(?!\.\w+=)", " ".join(process.cmdline()))
    return role[1] if role else process.name()


def padded(rows: list[Row], words: int) -> list[Row]:
    """Put a text of so many words before each prompt. No two prompts begin alike."""
    if not words:
        return rows
    text = " ".join(instructions.WORDS[number % len(instructions.WORDS)] for number in range(words))
    return [row | {"prompt": f"Note {number}: {text}.\n{row['prompt']}"} for number, row in enumerate(rows)]


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("keys", nargs="*", metavar="KEY=JSON", help="keys of the configuration")
    arguments.add_argument("--batches", type=int, default=3)
    arguments.add_argument("--max-tokens", type=int, default=48, help="of a response")
    arguments.add_argument("--padding", type=int, default=0, help="words that are added to each prompt")
    options = arguments.parse_args()
    given = {key: json.loads(value) for key, value in (word.split("=", 1) for word in options.keys)}
    keys = {"run.steps": options.batches, "eval.samples": 1, "metrics.port": 0, "stream.address": free_address()}
    peaks = Peaks()
    peaks.start()
    with tempfile.TemporaryDirectory() as folder:
        result = gvm_stream.train(
            MODEL,
            padded(instructions.training_rows(), options.padding),
            instructions.follows,
            eval_data=padded(instructions.tuning_rows()[:HELD_OUT], options.padding),
            max_tokens=options.max_tokens,
            output_dir=Path(folder) / "run",
            config=keys | given,
        )
        batches = len(result.report["history"]["steps"])
    peaks.done.set()
    peaks.join()
    found = {
        "batches": batches,
        "processes": sorted(peaks.processes.values(), key=lambda one: -one["peak_gb"]),
        "together_gb": round(peaks.together / GB, 2),
        "cpu_s": round(sum(os.times()[:4]) - peaks.own_seconds, 1),
    }
    finish({"benchmark": "cpu_run", "machine": machine(), "options": vars(options)} | found, as_json=options.json)


if __name__ == "__main__":
    main()
