"""The host's time for a step of the engine `vllm`, in CPU time of its thread.

vLLM's asynchronous scheduler, its processing of outputs and our engine are real. The model's outputs are scripted, so
the time of vLLM's model runner, which prepares inputs and starts kernels, is not included. A request that ends is
replaced at once, and that work is included. Each figure is the median of some rounds, which alternate between the batch
sizes. `per_step_us` and `per_token_us` are a line through them.

    python -m benchmarks.speed.host_time --json [--batches 16 64 256 512] [--top-k 50]
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.common.report import finish, machine, parser
from gvm_stream.producers.engines.base import Engine, Request
from gvm_stream.producers.engines.vllm import environment
from gvm_stream.producers.engines.vllm.kept import logprobs_for

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine.core_client import InprocClient

PROMPT, SHORTEST, LONGEST = 128, 100, 400
"""Tokens of a prompt, and the range of those of a response."""
GROUP = 8
"""Number of requests with the same prompt."""
VOCABULARY = 64


class Stopwatch:
    """Sums the thread's CPU time in the functions that it has wrapped."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: object, **keywords: object) -> object:
            started = time.thread_time()
            result = function(*arguments, **keywords)
            self.seconds += time.thread_time() - started
            return result

        return timed


class ScriptedModel:
    """Takes the place of vLLM's executor. It gives a token to each request whose prompt is computed."""

    def __init__(self, scheduler: Scheduler, top_k: int) -> None:
        self._scheduler = scheduler
        self._width = 1 + logprobs_for(top_k, VOCABULARY)
        self._output: Future[Any] = Future()

    def execute_model(self, scheduled: SchedulerOutput, non_block: bool) -> Future[Any]:
        from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput

        keys = list(scheduled.num_scheduled_tokens)
        ids = np.tile(np.arange(self._width, dtype=np.int32), (len(keys), 1))
        output = ModelRunnerOutput(
            req_ids=keys,
            req_id_to_index={key: row for row, key in enumerate(keys)},
            sampled_token_ids=[[] if self._scheduler.requests[key].is_prefill_chunk else [0] for key in keys],
            logprobs=LogprobsLists(ids, np.full(ids.shape, -4.0, np.float32), np.ones(len(keys), np.int32)),
        )
        self._output = Future()
        self._output.set_result(output)
        return self._output

    def sample_tokens(self, grammar: None, non_block: bool) -> Future[Any]:
        return self._output


class Load:
    """Keeps a number of requests in an engine, and times its steps."""

    def __init__(self, engine: Engine, client: InprocClient, top_k: int) -> None:
        self._engine = engine
        self._top_k = top_k
        self._ids = count()
        self._lengths = np.random.default_rng(0)
        self._in_vllm = Stopwatch()
        self._in_script = Stopwatch()
        client.get_output = self._in_vllm.wrap(client.get_output)
        client.add_request = self._in_vllm.wrap(client.add_request)
        script = ScriptedModel(client.engine_core.scheduler, top_k)
        executor = client.engine_core.model_executor
        executor.execute_model = self._in_script.wrap(script.execute_model)
        executor.sample_tokens = script.sample_tokens

    def measure(self, batch: int, steps: int) -> dict[str, float]:
        """Return the tokens and the microseconds of a step with `batch` requests."""
        for _ in range(batch):
            self._submit(shortest=1)  # as if they had begun at different times
        self._run(steps=10)
        self._in_vllm.seconds = self._in_script.seconds = 0.0
        tokens = self._engine.generated_tokens
        seconds = self._run(steps)
        result = {
            "tokens": (self._engine.generated_tokens - tokens) / steps,
            "vllm_us": 1e6 * (self._in_vllm.seconds - self._in_script.seconds) / steps,
            "ours_us": 1e6 * (seconds - self._in_vllm.seconds) / steps,
        }
        self._engine.abort(list(self._engine.progress()))
        self._engine.step()
        return result

    def _run(self, steps: int) -> float:
        watch = Stopwatch()
        step = watch.wrap(self._engine.step)
        for _ in range(steps):
            for _ in step():
                self._submit(SHORTEST)
        return watch.seconds

    def _submit(self, shortest: int) -> None:
        id = next(self._ids)
        prompt = np.random.default_rng(id // GROUP).integers(VOCABULARY, size=PROMPT, dtype=np.int32)
        tokens = int(self._lengths.integers(shortest, LONGEST))
        self._engine.submit(Request(id=id, prompt_tokens=prompt, max_tokens=tokens, temperature=1.0, top_k=self._top_k))


def measure(batches: list[int], *, steps: int, rounds: int, top_k: int) -> list[dict[str, float]]:
    environment.prepare()
    from gvm_stream.producers.engines.vllm.engine import VllmEngine, start_vllm
    from gvm_stream.stream.weights.causal_lm import expected_shapes
    from tests.support.asynchronous_vllm import scheduling_as_on_a_gpu
    from tests.support.tiny_models import save_tiny_model

    sizes = {"slots": max(batches), "max_length": PROMPT + LONGEST}
    options = {"kv_cache_memory_bytes": 1 << 29, "max_num_batched_tokens": 8192}
    with TemporaryDirectory() as folder, scheduling_as_on_a_gpu():
        model = str(save_tiny_model(Path(folder), "one-head"))
        llm = start_vllm(model, dtype="float32", seed=0, options=options, **sizes)
        shapes = expected_shapes(model)
    assert llm.vllm_config.scheduler_config.async_scheduling
    with closing(VllmEngine(llm, shapes, end_tokens=(), kv_policy="keep", **sizes)) as engine:
        load = Load(engine, llm.engine_core, top_k)
        measured = [{batch: load.measure(batch, steps) for batch in batches} for _ in range(rounds)]
    return [
        {"batch": batch} | {key: median(one[batch][key] for one in measured) for key in measured[0][batch]}
        for batch in batches
    ]


def line(rows: list[dict[str, float]], key: str) -> dict[str, float]:
    """Fit a line to the times of steps, so that its relative errors are least."""
    times = np.array([row[key] for row in rows])
    per_token, per_step = np.polyfit([row["tokens"] for row in rows], times, deg=1, w=1 / times)
    return {"per_step_us": per_step, "per_token_us": per_token}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--batches", type=int, nargs="+", default=[16, 64, 256, 512], help="two or more sizes")
    arguments.add_argument("--steps", type=int, default=100, help="steps of a round")
    arguments.add_argument("--rounds", type=int, default=7)
    arguments.add_argument("--top-k", type=int, default=0, help="truncated sampling, whose kept tokens are recorded")
    options = arguments.parse_args()
    if len(set(options.batches)) < 2:
        arguments.error(f"--batches {options.batches[0]}: expected at least two different sizes")
    rows = measure(options.batches, steps=options.steps, rounds=options.rounds, top_k=options.top_k)
    result = {"benchmark": "host_time", "machine": machine(), "top_k": options.top_k, "steps": rows}
    finish(result | {"vllm": line(rows, "vllm_us"), "ours": line(rows, "ours_us")}, as_json=options.json)


if __name__ == "__main__":
    main()
