"""Check of whether learner and engine fit into the memory of this machine or of its GPUs."""

from __future__ import annotations

from typing import Literal

from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.common.processes.system import available_memory, total_memory
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.runner.display.terminal import size
from gvm_stream.runner.gpus.placement import described, names_of, place, shortage, visible_gpus
from gvm_stream.stream.protocol.sockets import on_one_machine
from gvm_stream.stream.sizing.memory_needs import (
    Shape,
    cache_bytes,
    cache_rows,
    copy_bytes,
    encoder_of,
    engine_bytes,
    learner_memory,
    main_memory_bytes,
    shape_of,
    trained_parameters,
)


def memory(config: Config) -> Finding:
    """Compare what learner and producers take with what there is.

    Too little memory is a failure only if all processes are on this machine. Otherwise it is a warning, because the
    learner may be on another machine.
    """
    try:
        shape = shape_of(config.model.source)
        need = needs(config, shape)
    except ModelError:
        return Finding("warn", "not known: the model cannot be loaded", "see the model")
    too_small: Literal["fail", "warn"] = "fail" if on_one_machine(config.stream) else "warn"
    if not config.learner.device.startswith("cuda"):
        free = available_memory()
        found = f"{need}; {size(free)} of memory are available"
        ranks = config.learner.ranks or 1
        fits = ranks * learner_memory(config, shape, ranks).total <= free
        return Finding("ok", found) if fits else Finding(too_small, found, "a smaller model, or more memory")
    gpus = visible_gpus()
    if not gpus:
        return Finding("warn", f"{need}; there is no GPU to compare with", "see the GPUs")
    found = f"{need}; there {'is' if len(gpus) == 1 else 'are'} {names_of(gpus)}"
    try:
        placements = place(config, gpus)
    except ConfigError as error:
        return Finding(too_small, found, str(error))
    if (ranks := len(placements["learner"].gpus)) > 1:
        each = learner_memory(config, shape, ranks).total
        found += f"; divided among {ranks} of them, the learner needs {size(each)} on each"
    copies = copy_bytes(config, shape.parameters, trained_parameters(config, shape))
    found += (
        f"; of {size(total_memory())} of main memory, the processes need "
        f"{size(main_memory_bytes(config, shape, ranks, len(placements) - 1))}, and {size(copies)} more to save "
        "without a pause"
    )
    problem = shortage(config, gpus)
    return Finding("warn" if problem else "ok", "; ".join([found, *described(placements)]), problem)


def needs(config: Config, shape: Shape) -> str:
    """Return what learner and engine take, as text."""
    training, longest = learner_memory(config, shape), config.max_length
    cache = cache_bytes(config, shape, cache_rows(config) * longest)
    encoder = encoder_of(config, shape)
    return (
        f"the learner needs {size(training.total)} ({size(training.state)} for weights, gradients and AdamW, "
        f"{size(training.activations)} for activations, {size(training.logits)} for logits), an engine "
        f"{size(engine_bytes(config, shape))} and up to {size(cache)} of key-value cache"
        + (f", both with a vision encoder of {encoder.parameters / 1e6:,.3g} M parameters" if encoder else "")
    )
