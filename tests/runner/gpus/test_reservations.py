"""Runs that start together on a GPU that nvidia-smi still shows as empty."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from gvm_stream.common.gpu_info import visible_gpus
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus import reservations
from gvm_stream.runner.gpus.reservations import reserved
from tests.support.described_cards import CARDS, QWEN, environment, machine
from tests.support.stream_processes import CONFIG


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a run of 1.5B parameters on an empty card of the machine of this name. It lasts as long as `stack`."""
    monkeypatch.setattr(reservations, "shape_of", lambda _: QWEN["1.5B"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def start(stack, name, card, *, host="host", engine="transformers", used=0):
        (tmp_path / host).mkdir(exist_ok=True)
        monkeypatch.setenv("PATH", environment(tmp_path / host, CARDS[card][0]._replace(used=used))["PATH"])
        keys = {"run.dir": name, "learner.device": "cuda", "producer.device": "cuda", "producer.engine": engine}
        keys |= {"model.dtype": "bfloat16", "learner.gradient_checkpointing": True}
        return stack.enter_context(reserved(load_config(CONFIG, keys), visible_gpus()))

    with machine("80 GB", 1, "1.5B"):
        yield start


@pytest.mark.parametrize("engine", ["transformers", "vllm"])
def test_a_run_that_does_not_fit_beside_another_is_refused_until_that_ends(start, engine):
    with ExitStack() as stack:
        start(stack, "first", "40 GB", engine=engine)
        with pytest.raises(ConfigError, match=r"GiB of GPU 0 are in use.* reserved for \S+/first: "):
            start(stack, "second", "40 GB", engine=engine)
    with ExitStack() as stack:
        assert "learner" in start(stack, "second", "40 GB", engine=engine)


@pytest.mark.parametrize("filled", [0, 25 << 30])
def test_memory_that_a_run_has_filled_counts_once(start, filled):
    with ExitStack() as stack:
        start(stack, "first", "80 GB")
        assert "learner" in start(stack, "second", "80 GB", used=filled)
        with pytest.raises(ConfigError, match=r"/first and \S+/second"):
            start(stack, "third", "80 GB", used=filled)


def test_memory_of_another_program_adds_to_the_reserved(start):
    with ExitStack() as stack:
        start(stack, "first", "80 GB", used=25 << 30)
        with pytest.raises(ConfigError, match="are in use"):
            start(stack, "second", "80 GB", used=25 << 30)


def test_another_gpu_with_the_same_number_is_not_reserved(start):
    with ExitStack() as stack:
        start(stack, "first", "40 GB")
        assert "learner" in start(stack, "second", "40 GB", host="another job")
