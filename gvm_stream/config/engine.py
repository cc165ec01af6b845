"""Chooses the inference engine of a host for a run that names none."""

from __future__ import annotations

import os
from pathlib import Path

from gvm_stream.config import Config
from gvm_stream.config.learner import available_device
from gvm_stream.dependencies.installed import vllm_release

ENGINE = "producer.engine"
TINY = 10_000_000
"""Number of parameters below which a model is a toy: it follows no instructions, and vLLM takes longer to start than
it saves."""
TRANSFORMERS_MAX_TOKENS = 64
"""Largest `sampling.max_tokens` with which the transformers engine keeps up with vLLM on a CPU. It starts sooner."""


def best_engine(*, tiny: bool, spares_gpu: bool) -> tuple[str, str]:
    """Return an engine and the reason for it. `spares_gpu` says that there is a GPU which producers must not use."""
    if tiny:
        return "transformers", "the model is so small that vLLM would not pay off"
    if spares_gpu:
        return "transformers", "vLLM would take a GPU, whatever producer.device says"
    if vllm_release():
        return "vllm", "it is installed"
    return "transformers", "vLLM, which is faster on a GPU and for long responses, is not installed"


def host_engine(config: Config) -> str:
    """Return the best engine on this host. The model is not loaded: its files tell whether it is tiny."""
    on_cpu = config.producer.device == "cpu"
    if config.model.quantization or (on_cpu and config.sampling.max_tokens <= TRANSFORMERS_MAX_TOKENS):
        return "transformers"
    folder = Path(config.model.source)
    tiny = os.path.isdir(folder) and sum(file.stat().st_size for file in folder.glob("model*.safetensors")) < 4 * TINY
    return best_engine(tiny=tiny, spares_gpu=on_cpu and available_device() != "cpu")[0]
