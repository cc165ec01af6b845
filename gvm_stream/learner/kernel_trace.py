"""Runs torch's profiler during a few batches, if the process records a timeline."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from torch.profiler import ProfilerActivity, profile

from gvm_stream.common.processes import timeline

log = logging.getLogger(__name__)

SKIPPED_BATCHES = 6
"""Number of a learner's first batches, in which it compiles, allocates and measures its learning rate."""
TRACED_BATCHES = 3


class KernelTrace:
    def __init__(
        self, first_step: int, device: str, busy: Callable[[], AbstractContextManager[object]], *, wanted: bool
    ) -> None:
        """`first_step` is the first batch of this process. The profiler starts and writes within `busy`."""
        self._file = timeline.kernels_file() if wanted else None
        self._first_step, self._busy, self._until = first_step, busy, 0
        self._activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if device.startswith("cuda") else [])]
        self._profile: profile | None = None

    def before_batch(self, step: int, steps: int) -> None:
        """Start or stop the profiler if that is due. A run of few `steps` has its last batches traced."""
        if self._profile:
            if step >= self._until:
                self.close()
        elif self._file and step >= min(self._first_step + SKIPPED_BATCHES, steps - TRACED_BATCHES):
            with self._profiler_works("start the profiler"):
                starting = profile(activities=self._activities)
                starting.start()
                self._profile, self._until = starting, step + TRACED_BATCHES

    def close(self) -> None:
        """Write what has been traced."""
        running, self._profile = self._profile, None
        if running and (file := self._file):
            with self._profiler_works("write the kernels"):
                running.stop()
                running.export_chrome_trace(str(file))
            self._file = None

    @contextmanager
    def _profiler_works(self, name: str) -> Iterator[None]:
        try:
            with self._busy(), timeline.span(timeline.MAIN, name):
                yield
        except (RuntimeError, OSError) as error:  # as where another profiler runs
            log.warning("the timeline has no kernels: %s", error)
            self._file = None
