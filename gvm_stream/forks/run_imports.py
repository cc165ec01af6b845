"""Chooses the variables and imports of a run's fork server."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from importlib.metadata import PackageNotFoundError, version

from gvm_stream.forks.owner import MODULES, WITH_PROCESSORS, fork_server
from gvm_stream.tasks.environments.start import WORKER, worker_variables


def server_for(
    variables: Mapping[str, str], environment: Mapping[str, object], *, images: bool
) -> AbstractContextManager[str]:
    """Return the `fork_server` of a run with these keys of [environment], which need not be checked yet."""
    modules = WITH_PROCESSORS if images else MODULES
    if workers := _worker_modules(environment):
        return fork_server({**variables, **worker_variables()}, [*modules, WORKER, *workers])
    return fork_server(variables, modules)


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
