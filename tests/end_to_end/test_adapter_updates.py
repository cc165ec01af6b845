"""Whole runs with adapters and truncated sampling, which are killed and resumed."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest

from gvm_stream.stream.weights.adapter_file import is_adapter_file
from tests.support.families import TOKENIZER as MODEL
from tests.support.gate import Gate
from tests.support.stream_processes import (
    CONFIG,
    assert_account_sums,
    kill_all,
    report,
    started,
    steady,
)

pytestmark = [pytest.mark.stream, pytest.mark.timeout(900)]
SETTINGS = {
    "run__steps": "4",
    "allocation__rollouts_per_prompt": "8",
    "allocation__max_lag": "0",
    "learner__lora_rank": "4",
    "learner__mini_batches": "1",
    "learner__lr": "1e-3",
    "sampling__top_p": "0.98",
    "sampling__top_k": "10",
    "stream__silence_s": "60",
}


@pytest.mark.parametrize(
    ("engine", "quantization", "first_weights"),
    [
        ("transformers", "", "file"),
        pytest.param("vllm", "nf4", "adapter", marks=pytest.mark.vllm),
        pytest.param("vllm-server", "", "adapter", marks=[pytest.mark.vllm, pytest.mark.long]),
    ],
)
def test_the_learner_has_the_samplers_logprobs_before_and_after_a_kill(engine, quantization, first_weights, tmp_path):
    start = partial(started, output=tmp_path / "out", vllm=engine == "vllm")
    with ExitStack() as stack:
        given = steady(tmp_path, producer__engine=engine, **SETTINGS)
        given += [f"--model.quantization={quantization}"] * bool(quantization)
        given += [f"--producer.engine_options.kv_cache_memory_bytes={1 << 26}"] * (engine == "vllm")
        if engine == "vllm-server":
            from tests.support.vllm_server_process import FLAGS, vllm_serve

            options = {"flags": [*FLAGS, "--enable-lora"], "variables": {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}}
            url = stack.enter_context(vllm_serve(MODEL, tmp_path / "server", **options)).url
            given += [f'--producer.servers=["{url}"]', f"--producer.weights_cache={tmp_path}"]
        with Gate(tmp_path) as gate, start(["run", str(CONFIG), *given, f"--producer.weights={first_weights}"]) as run:
            gate.hold(2)
            kill_all(run.pid)
        with start(["run", "--resume", str(tmp_path / "run"), *given[1:], "--producer.weights=adapter"]) as run:
            assert run.wait(300) == 0
    assert max(step["stats"]["mismatch"] for step in report(tmp_path)["history"]["steps"]) < 1e-4
    assert_account_sums(report(tmp_path))
    assert [is_adapter_file(path) for path in (tmp_path / "run" / "weights").glob("v*")] == [True]
    log = (tmp_path / "run" / "logs" / "producer-0.log").read_text()
    assert "quarantined" not in log
    assert "an adapter was expected" not in log
