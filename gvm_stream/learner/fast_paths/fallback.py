"""Turns off the fast paths of the learner that fail on its device, or that compute something else than the plain one.

All paths are tried together first, which is all that a sound machine does. If they fail, they are turned on one by one.
Every trial counts as failed on all ranks if it fails on one, so all ranks end with the same paths.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple

import torch
from msgspec.structs import replace

from gvm_stream.common.processes.system import available_memory
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.fast_paths.head_probe import head_difference
from gvm_stream.learner.fast_paths.probe import Probe
from gvm_stream.learner.fast_paths.rounding_probe import rounding_difference
from gvm_stream.learner.step.out_of_memory import OUT_OF_MEMORY
from gvm_stream.methods import load_methods
from gvm_stream.models import switches
from gvm_stream.models.loading import first_line
from gvm_stream.stream.sizing.memory_needs import learner_memory, shape_of

log = logging.getLogger(__name__)

PLAIN = {
    "learner.attention": "eager",
    "learner.gradient_checkpointing": False,
    "learner.recompute_above_tokens": 0,
    "learner.offload_activations": False,
    "learner.prefix_trees": False,
    "learner.compile": False,
}
"""Keys of fast paths, with the values that turn them off. Of two that fail only together, the later is turned off."""
KERNEL = "the kernel of learner.attention"
"""A kernel that the user has named. The model's default is tried in its place, before eager attention."""
SWITCHES = (switches.CHUNKED_LOGPROBS, switches.FUSED_LOGITS, switches.FUSED_ROUNDING, switches.CPU_PRODUCTS)
PATHS = (*SWITCHES, *list(PLAIN)[:1], KERNEL, *list(PLAIN)[1:-1], switches.PACKED_ATTENTION, *list(PLAIN)[-1:])


class FastPathCheck(NamedTuple):
    config: Config
    """The configuration without the paths that have failed."""
    warnings: list[str]


def check_fast_paths(config: Config, ranks: Ranks) -> FastPathCheck:
    """Check the paths for the architecture of each model of the learner, and log the warnings. All ranks must call
    this. It changes no random state. Settings that a model refuses are left for its loading to report. Raise
    ModelError if a path fails for lack of memory, or if the learner does not fit without those that have failed."""
    warnings: list[str] = []
    planned = config
    for source in dict.fromkeys([config.model.source, *load_methods(config, "shared").models().values()]):
        before, probe = set(switches.turned_off), cache(partial(Probe, source, config))
        try:
            failed, unchecked = _search(partial(_trial, source, probe, config, ranks, before))
        finally:
            switches.turned_off = before
        config = _without(config, {*before, *failed})
        if unchecked:
            warnings.append(f"the fast paths of the learner could not be checked for {source} and stay on: {unchecked}")
        for path, problem in failed.items():
            instead = f', for "{config.learner.attention}"' if path in (KERNEL, "learner.attention") else ""
            warnings.append(f"the learner has turned off {path} on {config.learner.device}{instead}: {problem}")
    torch.cuda.empty_cache()
    if config != planned and (problem := next(filter(None, ranks.gather(_shortage(planned, config, ranks))), "")):
        raise ModelError("; ".join([*warnings, problem]))
    for warning in warnings:
        log.warning("%s", warning)
    return FastPathCheck(config, warnings)


def _shortage(planned: Config, config: Config, ranks: Ranks) -> str:
    """Return why the longest sample no longer fits with `config` in place of `planned`, or an empty string. Larger
    passes do not count, since they are halved when memory runs out."""
    shape, device = shape_of(config.model.source), config.learner.device
    single = (
        replace(one, learner=replace(one.learner, micro_batch_tokens=one.max_length)) for one in (planned, config)
    )
    before, need = (learner_memory(one, shape, ranks.size).training for one in single)
    free = available_memory() if device == "cpu" else torch.cuda.mem_get_info(device)[0]
    if need <= max(before, free):
        return ""
    return (
        f"a sample of {config.max_length} tokens then needs {need / 2**30:.1f} GiB instead of {before / 2**30:.1f}, "
        f"and {free / 2**30:.1f} are free; expected an installation in which that path works, or less than "
        f"sampling.max_tokens = {config.sampling.max_tokens}"
    )


def _search(trial: Callable[[Collection[str]], str]) -> tuple[dict[str, str], str]:
    """Return the problem of each path that must be off, and the problem that remains without any path, if one does."""
    failed: dict[str, str] = {}
    if not trial(()):
        return failed, ""
    if problem := trial(PATHS):
        return failed, problem
    for number, path in enumerate(PATHS, 1):
        if problem := trial([*failed, *PATHS[number:]]):
            if OUT_OF_MEMORY.search(problem):
                raise ModelError(
                    f"the learner has run out of memory while it checked {path} on a small model ({problem}); "
                    "expected a learner.device that other processes leave room on"
                )
            failed[path] = problem
    return failed, ""


def _trial(
    source: str, probe: Callable[[], Probe], config: Config, ranks: Ranks, before: set[str], off: Collection[str]
) -> str:
    """Return the first problem that a rank has without the paths `before` and `off`, or an empty string."""
    try:
        made, problem = probe(), ""
        with suppress(ConfigError):
            tried = _without(config, {*before, *off})
            if tried.learner.recompute_above_tokens:  # or the probe's short passes would recompute nothing
                tried = replace(tried, learner=replace(tried.learner, recompute_above_tokens=1))
            problem = made.difference(tried) or head_difference(source, tried) or rounding_difference(tried)
    except Exception as error:  # kernels and compilers have no common error class
        problem = f"{type(error).__name__}: {first_line(error)[:200]}"
    if problem and ranks.size > 1:
        problem += f" (rank {ranks.rank})"
    return next(filter(None, ranks.gather(problem)), "")


def _without(config: Config, off: set[str]) -> Config:
    """Set the switches, and return the configuration without the paths `off`."""
    switches.turned_off = off.intersection([*SWITCHES, switches.PACKED_ATTENTION])
    keys = {key.removeprefix("learner."): plain for key, plain in PLAIN.items() if key in off}
    if KERNEL in off and config.learner.attention != "eager":
        keys.setdefault("attention", "auto")
    return replace(config, learner=replace(config.learner, **keys)) if keys else config
