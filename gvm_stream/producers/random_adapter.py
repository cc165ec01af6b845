"""An adapter for the self-test. The learner's first one changes nothing, so an engine that ignored it would pass."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from safetensors.torch import load_file, save_file

from gvm_stream.config import Config
from gvm_stream.models.loading import model_config
from gvm_stream.producers.engines.base import Engine
from gvm_stream.stream.weights.adapter_file import CONFIG, read_header
from gvm_stream.stream.weights.canary import canary_tokens
from gvm_stream.stream.weights.checksums import let_read

EFFECT = {"float32": 0.1, "float16": 0.4, "bfloat16": 1.0}
"""Mean change of log-probs in nats that the adapter is to make, by `model.dtype`: many times what passes the test."""
SIZES = tuple(0.002 * 2**power for power in range(8))
"""Standard deviations of the product of its factors, which are tried in turn."""


@contextmanager
def with_random_adapter(config: Config, engine: Engine, weights: Path) -> Iterator[Path]:
    """Give the file that the engine has during the block: the adapter `weights` with just enough noise for `EFFECT`.
    Whole weights stay as they are, and so does the adapter of servers that cannot be given a file."""
    served = config.producer.engine == "vllm-server"
    unreachable = served and (config.stream.weights_address or not os.access(weights.parent, os.W_OK))
    if unreachable or not config.sends_adapters:
        yield weights
        return
    tokens = canary_tokens(model_config(config.model.source).get_text_config().vocab_size).numpy().astype(np.int32)
    before = engine.score(tokens)[:1]
    with TemporaryDirectory(prefix="gvm-stream-", dir=weights.parent if served else None) as folder:
        if served:  # a server may belong to another user
            os.chmod(folder, weights.parent.stat().st_mode)
        original, noisy = Path(folder, "original.safetensors"), Path(folder, "random.safetensors")
        original.write_bytes(weights.read_bytes())  # the learner may delete its file meanwhile
        for size in SIZES:
            _add_noise(original, noisy, size)
            engine.load_weights(noisy, engine.version)
            if np.abs(engine.score(tokens)[:1] - before).mean() > EFFECT[config.model.dtype]:
                break
        yield noisy
        engine.load_weights(original, engine.version)


def _add_noise(source: Path, target: Path, size: float) -> None:
    settings, random = read_header(source).config, torch.Generator().manual_seed(0)
    deviation = (size / settings["r"] ** 0.5) ** 0.5
    factors = {
        name: one + deviation * torch.randn(one.shape, generator=random) for name, one in load_file(source).items()
    }
    target.unlink(missing_ok=True)  # an engine may have mapped it
    save_file(factors, target, {CONFIG: json.dumps(settings)})
    let_read(target)
