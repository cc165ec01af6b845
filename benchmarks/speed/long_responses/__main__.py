"""How well long responses use the GPUs: Qwen3-8B on H100, simulated with the real broker. Nothing runs on a GPU.

    python -m benchmarks.speed.long_responses FOLDER [--parts NAME ...] [--seed 0]

FOLDER has reasoners_lengths.jsonl.gz. Each run prints a line of JSON. The parts:

  sizes       `init` on 1, 8 and 64 GPUs, with lengths from the traces
  processes   real processes with scripted engines
  vllm        real processes with vLLM on the CPU
"""

from __future__ import annotations

import argparse
import json
import logging
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.speed.long_responses import schedules as s
from benchmarks.speed.long_responses.lengths import TRACE, Lengths
from benchmarks.speed.long_responses.processes import with_scripted_engines, with_vllm
from benchmarks.speed.long_responses.simulation import Run, simulate


def sizes(folder: str) -> Iterator[Run]:
    for gpus in (1, 8, 64):
        for cap, source in ((1024, "phi"), (16384, "nemotron"), (32768, "phi")):
            yield whole_periods(s.chosen(gpus, Lengths(cap, source, folder, unit=cap // 128)), 14 if gpus > 8 else 28)


def whole_periods(run: Run, batches: int) -> Run:
    """Return the run with at least so many measured batches, which span whole intervals between evaluations."""
    return replace(run, batches=batches + -batches % int(run.keys["eval.every_steps"]))


def show(part: str, name: str, figures: dict[str, float], run: Run | None = None) -> None:
    line: dict[str, object] = {"part": part, "name": name}
    if run:
        line |= {"cap": run.lengths.cap, "lengths": run.lengths.source, "lag": run.keys[s.LAG]}
        line |= {"publish_every": run.keys[s.PUBLISH_EVERY], "kv_policy": run.keys[s.KV_POLICY]}
        line["gpus"] = "1" if run.shared else f"{run.ranks}+{run.engines}"
    print(json.dumps(line | {key: round(value, 3) for key, value in figures.items()}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--parts", nargs="+", choices=(parts := ["sizes", "processes", "vllm"]), default=parts)
    parser.add_argument("--seed", type=int, default=0, help="of the simulation")
    options = parser.parse_args()
    if not (options.folder / TRACE).is_file():
        parser.error(f"FOLDER = {options.folder}: expected a folder with {TRACE}")
    logging.disable()
    folder = str(options.folder.absolute())
    for part in options.parts:
        if part == "sizes":
            for run in sizes(folder):
                show(part, "init", simulate(replace(run, seed=options.seed))._asdict(), run)
        elif part == "vllm":
            show(part, "vllm", with_vllm(folder))
        else:
            run = replace(s.chosen(8, Lengths(16384, "phi", folder, unit=512)), warm_up=6, batches=14)
            show(part, "init", with_scripted_engines(run), run)


if __name__ == "__main__":
    main()
