"""Runs of real processes, beside what the simulation predicts for them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import msgspec
import numpy as np

from benchmarks.common.report import free_address
from benchmarks.speed.long_responses.engine import Hardware
from benchmarks.speed.long_responses.lengths import Lengths
from benchmarks.speed.long_responses.schedules import BATCH, CARRY_OVER, KV_POLICY, LAG, SLOTS
from benchmarks.speed.long_responses.scripted import Script
from benchmarks.speed.long_responses.simulation import HELD_OUT, PROMPTS, Run, simulate
from gvm_stream.config.printing import toml_value
from gvm_stream.config.recipes import DEFAULT_RECIPE
from tests.support import ROOT

SPEED, PROMPT_TOKENS = 30, 5
MODULE = "benchmarks.speed.long_responses.scripted"
Notes = list[dict[str, float]]


def with_scripted_engines(run: Run) -> dict[str, float]:
    script = Script(run.lengths, run.hardware, run.ranks, SPEED)
    keys = run.keys | {
        "producer.engine": f"{MODULE}:ScriptedEngine",
        "producer.engine_options.script": msgspec.json.encode(script).decode(),
        "producer.canary_tolerance": 1e3,
        "learner.max_logprob_mismatch": 1e3,
        "stream.heartbeat_s": 0.1,
    }
    notes = _notes(keys, script, run.engines, run.warm_up + run.batches)
    return _compared(_tokens_per_s(notes, run.warm_up) / SPEED, simulate(run).tokens_per_s)


def with_vllm(folder: str, warm_up: int = 5, batches: int = 60) -> dict[str, float]:
    """The simulation gets the times of single steps, batches and updates from the run, and must find the waits."""
    keys = {"run.recipe": DEFAULT_RECIPE, BATCH: 16, LAG: 2, CARRY_OVER: True, SLOTS: 48, KV_POLICY: "keep"}
    keys |= {"eval.prompts": 16, "eval.samples": 1, "eval.every_steps": 14}
    engine = {"producer.engine": "vllm", "producer.engine_options.kv_cache_memory_bytes": 1 << 26}
    lengths = Lengths(384, "phi", folder)
    notes = _notes(keys | engine, Script(lengths), 1, warm_up + batches)
    began = _of(notes, "batch")[warm_up - 1]["at"]
    run = Run(keys, _fitted([note for note in notes if note["at"] > began]), lengths, 1, 1, warm_up=warm_up)
    predicted = [simulate(replace(run, batches=batches, seed=seed)) for seed in range(3)]
    return _compared(_tokens_per_s(notes, warm_up), fmean(one.tokens_per_s for one in predicted))


def _fitted(notes: Notes) -> Hardware:
    steps, batches = _of(notes, "step"), _of(notes, "batch")
    sizes = [(1, one["rows"], one["cached"] + PROMPT_TOKENS * one["rows"]) for one in steps]
    decoding = np.linalg.lstsq(sizes, [one["seconds"] for one in steps], rcond=None)[0].tolist()
    tokens = sum(one["trained"] + PROMPT_TOKENS * one["rows"] for one in batches)
    publish_s, load_s = (fmean(one["seconds"] for one in _of(notes, kind)) for kind in ("publish", "load"))
    return Hardware(
        *decoding,
        prefilled_token=0,
        attention=0,
        host_step=0,  # a CPU's steps include the host's time
        host_token=0,
        trained_token=sum(one["seconds"] for one in batches) / tokens,
        trained_attention=0,
        cache=1 << 16,
        publish_s=publish_s,
        load_s=load_s,
        prompt=PROMPT_TOKENS,
    )


def _compared(measured: float, predicted: float) -> dict[str, float]:
    return {"tokens_per_s": measured, "simulated": predicted, "error": predicted / measured - 1}


def _of(notes: Notes, kind: str) -> Notes:
    return [note for note in notes if note["kind"] == kind]


def _tokens_per_s(notes: Notes, warm_up: int) -> float:
    before, *batches = _of(notes, "batch")[warm_up - 1 :]
    return sum(one["tokens"] for one in batches) / (batches[-1]["at"] - before["at"])


def _notes(keys: dict[str, object], script: Script, engines: int, batches: int) -> Notes:
    """Run so many batches, and return what the processes have noted."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        _prepare(folder := Path(name), keys, script.lengths)
        log = stack.enter_context((folder / "log").open("w"))

        def start(role: str, *more: str, out: object = log) -> subprocess.Popen[str]:
            command = [sys.executable, "-m", MODULE, msgspec.json.encode(script).decode(), role, "--config=run.toml"]
            variables = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
            process = subprocess.Popen([*command, *more], cwd=folder, env=variables, stdout=out, stderr=log, text=True)
            stack.callback(stack.enter_context(process).kill)
            return process

        start("allocator")
        for number in range(engines):
            start("producer", f"--name=p{number}")
        notes = []
        for line in start("learner", out=subprocess.PIPE).stdout:
            notes.append(json.loads(line))
            if len(_of(notes, "batch")) == batches:
                lines = (folder / "log").read_text().splitlines()[:-1]
                return notes + [json.loads(line) for line in lines if line.startswith('{"kind"')]
        raise SystemExit(f"the run has ended early:\n{(folder / 'log').read_text()[-4000:]}")


def _prepare(folder: Path, keys: dict[str, object], lengths: Lengths) -> None:
    (folder / "model").symlink_to(ROOT / "examples" / "arithmetic" / "model")
    for split, count, first in (("train", PROMPTS, 10_000), ("heldout", HELD_OUT, 90_000)):
        rows = (json.dumps({"prompt": str(first + n), "answer": str(n)}) for n in range(1, count + 1))
        (folder / f"{split}.jsonl").write_text("\n".join(rows))
    keys = keys | {"run.dir": "run", "run.steps": 1000, "model.path": "model", "verifier.kind": "exact"}
    keys |= {"data.train": "train.jsonl", "data.heldout": "heldout.jsonl", "data.format": "raw"}
    keys |= {"data.max_prompt_tokens": 8, "sampling.max_tokens": lengths.cap // lengths.unit, "verifier.workers": 1}
    keys |= {"producer.self_test": False, "stream.address": free_address(), "metrics.port": 0}
    (folder / "run.toml").write_text("".join(f"{key} = {toml_value(value)}\n" for key, value in keys.items()))
