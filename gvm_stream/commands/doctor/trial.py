"""The check that really computes: the engine generates, the verifier scores, and the learner runs a backward pass.

`trial_steps.py` does that in two processes, as in a run, so that a crash is a finding and vLLM changes nothing here.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO

import msgspec
import psutil
from msgspec.structs import replace

from gvm_stream.commands.arguments import example_file
from gvm_stream.commands.doctor.content import parameters, weights_place
from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.common.forks.client import Started, start_module
from gvm_stream.common.forks.request import NOT_WITH_VLLM, VARIABLE, off
from gvm_stream.common.processes.start_failures import Attempts, watch_attempts
from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.dependencies.installed import TESTED_ADVICE
from gvm_stream.models.files import base_of

MAX_PARAMETERS = 600_000_000
"""Size of the largest model that is tried itself. A larger one would take minutes, and perhaps several GPUs."""
TIMEOUT_S = 600.0
"""Longest time of a trial, enough to compile kernels on a busy machine."""
ADVICE = f"if the cause is not in the model or the settings, {TESTED_ADVICE}"
STEPS_MODULE = "gvm_stream.commands.doctor.trial_steps"
STEPS = {"producer": "generating and scoring", "learner": "the backward pass"}


class TrialResult(msgspec.Struct, frozen=True):
    tokens: int
    verdict: str
    scored: bool
    grad_norm: float
    mismatch: float
    """Mean difference of the log-probs of engine and learner, in nats."""
    fast_paths: tuple[str, ...] = ()
    """Warnings about fast paths of the learner that failed or could not be checked."""
    only_rounding: bool = False
    """True if the model's rounding explains a mismatch above `learner.max_logprob_mismatch`."""


def example() -> Finding:
    """Try the model of the arithmetic example, which every installation has."""
    return trial(load_config(example_file("arithmetic")))


def trial(config: Config) -> Finding:
    """Try the engine, the verifier and the learner's settings, with the model itself if it is small and on this host,
    and else with a small random one of its architecture."""
    started, source = time.monotonic(), config.model.source
    itself = weights_place(base_of(source)) == "local" and parameters(source) <= MAX_PARAMETERS
    served, images = config.producer.engine == "vllm-server", " for an image" * config.data.images
    if images and (served or not itself):
        images = " for text alone (a run begins with a test of images)"
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        settings, small = Path(folder, "config.json"), "" if itself else f"{folder}/model"
        settings.write_bytes(msgspec.json.encode(replace(config, run=replace(config.run, dir=folder))))
        result = _run(settings, small, vllm=config.producer.uses_vllm)
    if isinstance(result, Finding):
        return result
    model = "the model" if itself or served else "a small random model of this architecture"
    learner = "a small random model" if served and not itself else "the learner"
    found = (
        f"{config.producer.engine} generated {result.tokens} tokens{images} with {model}; {result.verdict}; "
        f"{learner} got a gradient of norm {result.grad_norm:.3g}"
        + ("" if served else f", and log-probs {result.mismatch:.1g} nats from the engine's")
        + f"; {'; '.join(result.fast_paths) or 'its fast paths agree with the plain one'}"
        + f"; {time.monotonic() - started:.0f} s"
    )
    if result.only_rounding:
        return Finding("warn", found, f'{config.model.dtype} rounds this model coarsely; set model.dtype = "float32"')
    if not served and not result.mismatch <= config.learner.max_logprob_mismatch:
        return Finding("fail", found, f"engine and learner do not compute the same; {ADVICE}")
    if result.fast_paths:
        return Finding("warn", found, f"a run does the same, and may be slower; {ADVICE}")
    return Finding("ok", found) if result.scored else Finding("warn", found, "try it with gvm-stream verify one")


def _run(settings: Path, small: str, *, vllm: bool) -> TrialResult | Finding:
    """Start both processes at once, since their imports take most of the time unless a fork server runs. The learner's
    reads what the producer's writes."""
    deadline = time.monotonic() + TIMEOUT_S
    with ExitStack() as stack:
        started: list[tuple[str, Started, Attempts, IO[bytes]]] = []
        result = stack.enter_context(TemporaryFile())
        reading, writing = os.pipe()
        stack.callback(os.close, reading)  # only then, or a failed learner would make the producer fail
        with open(os.devnull, "rb") as nothing, open(writing, "wb"):
            for role, streams in (("producer", (nothing.fileno(), writing)), ("learner", (reading, result.fileno()))):
                attempts = stack.enter_context(watch_attempts(settings.parent))
                log: IO[bytes] = stack.enter_context(TemporaryFile())
                variables = os.environ | attempts.environment
                if vllm and role == "producer":
                    variables[VARIABLE] = off(NOT_WITH_VLLM)
                process = start_module(STEPS_MODULE, [role, str(settings), small], (*streams, log.fileno()), variables)
                stack.callback(_kill, process)
                started.append((role, process, attempts, log))
        for role, process, attempts, log in started:
            try:
                status = process.wait(max(0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                return Finding("fail", f"{STEPS[role]} has not ended after {TIMEOUT_S:g} s", ADVICE)
            if status:
                log.seek(0)
                text = log.read().decode(errors="replace").strip()
                failure = attempts.failed(status, text.rpartition("\n")[2])
                where = "".join(f", at {one}" for one in re.findall(r"Current thread .*\n +File (.*)", text)[:1])
                found = f"{STEPS[role]} failed: {failure.cause}{where}; installed are {failure.releases}"
                return Finding("fail", found, ADVICE)
        result.seek(0)
        return msgspec.msgpack.decode(result.read(), type=TrialResult)


def _kill(process: Started) -> None:
    """End a process that still runs, with the workers of its engine."""
    if process.poll() is None:
        with suppress(psutil.NoSuchProcess):
            for one in psutil.Process(process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    one.kill()
        process.kill()
        process.wait()
