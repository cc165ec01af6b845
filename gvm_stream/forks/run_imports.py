"""Chooses the variables and imports of a run's fork servers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib.metadata import PackageNotFoundError, version

from gvm_stream.common.gpu_info import visible_gpus
from gvm_stream.dependencies.installed import vllm_release
from gvm_stream.forks.owner import MODULES, WITH_PROCESSORS, fork_server, separate_server
from gvm_stream.tasks.environments.start import WORKER, worker_variables

WITH_VLLM = ("gvm_stream.producers.engines.vllm.preload", *WITH_PROCESSORS)


def server_for(
    variables: Mapping[str, str], environment: Mapping[str, object], *, images: bool
) -> AbstractContextManager[str]:
    """Return the `fork_server` of a run with these keys of [environment], which need not be checked yet."""
    modules = WITH_PROCESSORS if images else MODULES
    if workers := _worker_modules(environment):
        return fork_server({**variables, **worker_variables()}, [*modules, WORKER, *workers])
    return fork_server(variables, modules)


def vllm_server_for(variables: Mapping[str, str], keys: Mapping[str, object]) -> AbstractContextManager[str]:
    """Return a server that imports vLLM while the other settings of a call with these `keys` are decided, if vLLM is
    its likely engine; else the folder is empty. vLLM may remember the GPUs that it sees at its import, so there must be
    just one."""
    likely = keys.get("producer.engine", "vllm") == "vllm" and keys.get("producer.device") != "cpu"
    if likely and vllm_release() and len(visible_gpus()) == 1:
        return separate_server(variables, WITH_VLLM)
    return nullcontext("")


def _worker_modules(environment: Mapping[str, object]) -> list[str]:
    if environment.get("python"):
        return []
    if environment.get("tools"):
        return ["gvm_stream.tasks.environments.tools.calls"]
    if environment.get("agent"):
        return ["gvm_stream.tasks.environments.agents.player"]
    with suppress(PackageNotFoundError):  # the worker says so
        if environment.get("id") and version("verifiers").startswith("0.5."):
            return ["gvm_stream.tasks.environments.verifiers_tasksets"]
    return []
