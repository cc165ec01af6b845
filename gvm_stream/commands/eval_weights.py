"""Gives `gvm-stream eval` an engine with the weights of any checkpoint. In a run, the learner sees to that."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.files import is_adapter
from gvm_stream.models.quantization import stored_quantization, trained_on
from gvm_stream.producers.engines.base import Engine
from gvm_stream.runner.export import WEIGHTS, has_master_weights, write_model


@contextmanager
def as_whole_model(config: Config, checkpoint: Path | None) -> Iterator[Config]:
    """Give the configuration for evaluating a checkpoint, or else `model.path`. An adapter, master weights that
    an engine would round to the nearest 16 bits, and every model for a server are written to a temporary folder as the
    learner would publish them, unless the engine takes adapters.

    `model.quantization` applies to `model.path` and to the base of an adapter, and never to a merged model."""
    source = config.model.source if checkpoint is None else str(checkpoint)
    on_base = is_adapter(source) or Path(source).resolve() == Path(config.model.source).resolve()
    quantization = (trained_on(source)[0] or config.model.quantization) if on_base else ""
    as_it_is = config.sends_adapters and on_base and quantization in (config.model.quantization, config.model.quantized)
    config = replace(config, model=replace(config.model, quantization=quantization))
    if as_it_is:
        yield replace(config, model=replace(config.model, path=source, revision=""))
        return
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        to_round = has_16_bits(config.model.dtype) and has_master_weights(config, source)
        if to_round or is_adapter(source) or stored_quantization(source) or config.producer.engine == "vllm-server":
            write_model(config, source, Path(folder), config.model.dtype)
            source = folder
        from_files = config.producer.engine == "vllm" or config.producer.weights == "adapter"
        producer = replace(config.producer, weights="file") if from_files else config.producer
        yield replace(config, model=replace(config.model, path=source, revision="", quantization=""), producer=producer)


def with_weights(make: Callable[[], Engine], config: Config, *, required: bool) -> Engine:
    """Make the engine for a configuration from `as_whole_model`. Servers get its weights, since they have those that
    they were last given. If they cannot take them, raise ModelError if they are `required`, and warn otherwise."""
    engine = make()
    if config.producer.engine == "vllm-server" and not config.sends_adapters:
        try:
            if config.producer.weights == "nccl":
                raise WeightsError('with producer.weights = "nccl" they take weights from a learner only')
            engine.load_weights(Path(config.model.path) / WEIGHTS, 0)
        except WeightsError as error:
            problem = f"the servers cannot take the weights to evaluate ({error})"
            if required:
                engine.close()
                raise ModelError(f"{problem}; set TMPDIR to a folder that they see, or use another engine") from error
            sys.stderr.write(f"warning: {problem}; those that they have are measured\n")
    return engine
