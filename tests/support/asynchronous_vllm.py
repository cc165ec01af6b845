"""vLLM's asynchronous scheduling on a CPU, where vLLM turns it off. On a GPU it is the default."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def scheduling_as_on_a_gpu() -> Iterator[None]:
    """An engine that starts in this block has the scheduler that vLLM would choose for it on a GPU."""
    from vllm.platforms.cpu import CpuPlatform

    check = CpuPlatform.check_and_update_config

    def keep_scheduling(config) -> None:
        chosen = config.scheduler_config.async_scheduling
        check(config)
        config.scheduler_config.async_scheduling = chosen

    with patch.object(CpuPlatform, "check_and_update_config", staticmethod(keep_scheduling)):
        yield
