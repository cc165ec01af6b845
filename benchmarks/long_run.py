"""A long run with faults: SmolLM2-135M-Instruct learns 1,000 prompts of `slots` through `gvm_stream.train`.

The reward comes from a service on loopback, whose port is closed for a while after a third of the batches. After two
thirds, all processes of the run are killed, and it is resumed. At the end, `gvm-stream eval` measures the best model.
The result is also stored as OUTPUT/result.json. The exit status is 1 if one of its `checks` fails.

    python -m benchmarks.long_run FOLDER OUTPUT --json
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import median
from typing import Any

import psutil

import gvm_stream
from benchmarks.real_tasks.tasks import MODEL, TASKS
from benchmarks.report import finish, free_address, machine, parser, say
from gvm_stream.commands.watch.status import fetch_status
from gvm_stream.config import StreamSection
from gvm_stream.errors import StreamError

TASK, PROMPTS = TASKS["slots"], 1000
ROLES = ("allocator", "learner", "producer")
POLL_S = 1.0
MEMORY_WINDOWS = {"early": (1 / 4, 5 / 12), "late": (1 / 2, 2 / 3), "resumed": (5 / 6, 1)}
"""Parts of the run. `early` begins after the first checkpoint, which takes memory once; `late` ends before the kill,
which would hide a leak."""
MAX_GROWTH, SLACK_MB = 1.1, 20
"""Memory is level if it stays within this factor of the early memory, plus the slack."""


class RewardHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        body = json.dumps({"reward": TASK.reward(asked["response"], asked["answer"])}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class RewardService(ThreadingHTTPServer):
    """Serves from its creation on. It keeps no connection alive, so nothing is answered after `stop`."""

    request_queue_size = 256

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), RewardHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


def train(options: argparse.Namespace, address: str, reward_port: int) -> None:
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # standard output is for the result
    rows, heldout = TASK.rows(options.folder)
    gvm_stream.train(
        MODEL,
        rows[:PROMPTS],
        "http",
        recipe=options.recipe,
        eval_data=heldout[: options.eval_prompts],
        output_dir=options.output / "run",
        resume=True,
        config={
            "run.steps": options.batches,
            "run.seed": options.seed,
            "allocation.prompts_per_step": options.prompts_per_step,
            "sampling.max_tokens": TASK.max_tokens,
            "producer.engine": "transformers",
            "learner.checkpoint_every": options.eval_every,
            "eval.every_steps": options.eval_every,
            "eval.prompts": options.eval_prompts,
            "eval.temperature": 0,
            "verifier.http.url": f"http://127.0.0.1:{reward_port}/",
            "stream.address": address,
            "metrics.port": 0,
        },
    )


class Run:
    """A call of `train` in a process of its own, and what is seen of it from outside."""

    def __init__(self, options: argparse.Namespace, reward_port: int) -> None:
        self._options, self._reward_port, self._address = options, reward_port, free_address()
        self.step = self.expired = 0
        self.memory: dict[str, dict[int, int]] = defaultdict(dict)
        """Megabytes of anonymous memory by kind of process and by the number of committed batches."""
        self.cpu_seconds: dict[int, int] = {}
        """CPU time of all processes so far, by the number of committed batches."""
        self._cpu_by_pid: dict[int, float] = {}
        self.start()

    def start(self) -> None:
        arguments = self._options, self._address, self._reward_port
        self._process = multiprocessing.get_context("spawn").Process(target=train, args=arguments)
        self._process.start()

    def watch(self, *, until_step: float = math.inf, seconds: float = math.inf) -> bool:
        """Follow the run up to a batch, for a time, or to its end. Return whether it is still going."""
        end = time.monotonic() + seconds
        while self._process.is_alive() and self.step < until_step and time.monotonic() < end:
            self._process.join(POLL_S)
            with suppress(StreamError):  # the allocator is starting or has ended
                status = fetch_status(StreamSection(address=self._address))
                self.step, self.expired = status.step, status.expired
                self._sample()
        return self._process.is_alive()

    def kill(self) -> None:
        processes = self._processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self._process.join()
        psutil.wait_procs(processes, timeout=10)

    def _processes(self) -> list[psutil.Process]:
        if not self._process.is_alive():
            return []
        root = psutil.Process(self._process.pid)
        return [root, *root.children(recursive=True)]

    def _sample(self) -> None:
        resident: Counter[str] = Counter()
        for process in self._processes():
            with suppress(psutil.Error):
                role = next((word for word in process.cmdline() if word in ROLES), "helpers")
                memory = process.memory_info()  # the kernel drops the pages of files when it likes
                resident["train" if process.pid == self._process.pid else role] += memory.rss - memory.shared
                self._cpu_by_pid[process.pid] = sum(process.cpu_times()[:2])
        self.cpu_seconds[self.step] = round(sum(self._cpu_by_pid.values()))
        for name, size in resident.items():
            self.memory[name][self.step] = max(self.memory[name].get(self.step, 0), size // 10**6)


def memory_by_window(by_batch: dict[int, int], batches: int) -> dict[str, float]:
    return {
        name: median(sizes)
        for name, (start, end) in MEMORY_WINDOWS.items()
        if (sizes := [size for step, size in by_batch.items() if int(start * batches) <= step < int(end * batches)])
    }


def is_level(memory: dict[str, float]) -> bool:
    return {"early", "late"} <= memory.keys() and max(memory.values()) <= MAX_GROWTH * memory["early"] + SLACK_MB


def evaluate_best(folder: Path, report: dict[str, Any]) -> dict[str, Any] | None:
    """Return the accuracy of the best model by the run and by `gvm-stream eval`; None if there is no such model."""
    best = folder / "checkpoints" / "best"
    if not best.is_dir():
        return None
    step = json.loads((best / "state.json").read_bytes())["step"]
    accuracies = {row["step"]: row["accuracy"] for row in report["history"]["evaluations"] if row["step"]}
    command = [sys.executable, "-m", "gvm_stream", "eval", str(folder), "--checkpoint", str(best), "--json"]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    return {
        "step": step,
        "reported": accuracies[step],
        "evaluated": None if done.returncode else json.loads(done.stdout.splitlines()[-1])["accuracy"],
        "highest_reported": max(accuracy or 0.0 for accuracy in accuracies.values()),
    }


def figures(report: dict[str, Any]) -> dict[str, Any]:
    batches = report["history"]["steps"]
    committed_at = {0: 0.0} | {row["step"] + 1: row["seconds"] for row in batches}
    return {key: report[key] for key in ("outcome", "reason", "steps", "seconds", "max_lag", "tokens", "costs")} | {
        "stale_tokens": report["tokens"]["stale"],
        "quarantined": len(report["quarantined_prompts"]),
        "unscorable": sum(report["without_verdict"].values()),
        "batches_without_update": sum(not row["trained"] for row in batches),
        "curve": [
            {key: row[key] for key in ("step", "accuracy", "samples")}
            | {"evaluation_seconds": round(row["seconds"] - committed_at[row["step"]], 1)}
            for row in report["history"]["evaluations"]
        ],
    }


def checks(result: dict[str, Any], config: dict[str, Any]) -> dict[str, bool]:
    outage, kill, best = result["outage"], result["kill"], result["best"]
    already_scored = config["allocation"]["max_lag"] + 1
    return {
        "finished": result["outcome"] == "finished" and result["steps"] == config["run"]["steps"],
        "no_stale_token": not result["stale_tokens"],
        "no_quarantine": not result["quarantined"],
        "no_verdict_lost": not result["unscorable"],
        "paused_in_outage": bool(outage) and outage["batches_committed"] <= already_scored,
        "nothing_expired_before_kill": bool(kill) and not kill["expired_before"],
        "memory_level": all(map(is_level, result["memory_mb"].values())),
        "best_has_its_score": bool(best) and best["evaluated"] == best["reported"] == best["highest_reported"],
    }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    service, folder = RewardService(), options.output / "run"
    run, outage, kill = Run(options, service.server_port), None, None
    try:
        if run.watch(until_step=options.batches // 3):
            service.stop()
            run.watch(seconds=POLL_S)
            first = run.step
            say(f"after {first} batches, the reward service is down for {options.outage_s:g} s")
            run.watch(seconds=options.outage_s - POLL_S)
            outage = {"step": first, "batches_committed": run.step - first}
            service = RewardService(service.server_port)
        if run.watch(until_step=2 * options.batches // 3):
            run.kill()
            kill = {"step": run.step, "expired_before": run.expired}
            say(f"after {run.step} batches, all processes are killed")
            run.start()
            run.watch()
        if not (folder / "report.json").is_file():
            sys.exit(f"the run in {folder} has ended without a report")
        report = json.loads((folder / "report.json").read_bytes())
        best = evaluate_best(folder, report)
    finally:
        run.kill()
        service.stop()
    result = figures(report) | {
        "options": {name: value for name, value in vars(options).items() if name not in ("folder", "output", "json")},
        "machine": machine(),
        "cpu_seconds_by_batch": run.cpu_seconds,
        "memory_mb_by_batch": run.memory,
        "memory_mb": {name: memory_by_window(sizes, options.batches) for name, sizes in run.memory.items()},
        "expired": run.expired,
        "outage": outage,
        "kill": kill,
        "best": best,
    }
    return result | {"checks": checks(result, report["config"])}


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("folder", type=Path, help="the data of benchmarks.real_tasks")
    arguments.add_argument("output", type=Path, help="a new folder for the run and the result")
    arguments.add_argument("--recipe", default="recommended")
    arguments.add_argument("--batches", type=int, default=200)
    arguments.add_argument("--seed", type=int, default=0)
    arguments.add_argument("--prompts-per-step", type=int, default=8)
    arguments.add_argument("--eval-every", type=int, default=40, help="batches between evaluations and checkpoints")
    arguments.add_argument("--eval-prompts", type=int, default=128)
    arguments.add_argument("--outage-s", type=float, default=120.0)
    options = arguments.parse_args()
    if options.output.exists():
        arguments.error(f"{options.output} exists, expected a new folder")
    options.output.mkdir(parents=True)
    result = measure(options)
    (options.output / "result.json").write_text(json.dumps(result) + "\n")
    finish(result, as_json=options.json)
    return 0 if all(result["checks"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
