"""Starts the processes of a run, restarts those that die, and ends them in order.

The processes are the same as those that users start by hand. The supervisor only starts, watches and stops them, and
restarts those that die. It always restarts producers. It restarts the allocator and the learner only if they were
killed, because an error of their own would occur again. It gives up a process that fails twice in the same way before
it has ever worked. The allocator ends when its standard input is closed, so no process outlives a supervisor that is
killed.
"""

from __future__ import annotations

import logging
import math
import signal
import threading
from collections.abc import Mapping
from pathlib import Path

import trio

from gvm_stream.common.forks.client import wait_for_imports
from gvm_stream.common.forks.request import NOT_WITH_VLLM, OFF, VARIABLE, off
from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.event_loop import leaf_error, set_on_signal
from gvm_stream.config import Config
from gvm_stream.errors import INTERRUPTED, ConfigError, GvmStreamError, plain
from gvm_stream.producers.engines.vllm.environment import needs_torchvision
from gvm_stream.runner.child import Child
from gvm_stream.runner.display.progress import Progress
from gvm_stream.runner.gpus.placement import (
    Placement,
    division_advice,
    openmp_environment,
    visible_gpus,
)
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.local_address import located
from gvm_stream.tasks.data.progress import follow_progress
from gvm_stream.tasks.environments.notices import NoticeFile

log = logging.getLogger(__name__)

STATUS_INTERVAL_S = 0.5
MEASURED_BATCHES, MEASURED_S = 10, 900.0
"""Number of batches, or time, after which the division of the GPUs is first judged by measured times."""
STOP_GRACE_S = 30.0
"""Seconds that the processes have to end in order after a stop. This includes the learner's last checkpoint."""


class Supervisor:
    def __init__(
        self,
        config: Config,
        settings: Path,
        placements: Mapping[str, Placement],
        *,
        resume: bool,
        progress: Progress,
        server: str = OFF,
        vllm_server: str = "",
    ) -> None:
        """`settings` is the file from which the processes read `config`. `placements` says which GPUs they get, by
        name. `server` is the folder of the fork server, and `vllm_server` that of one which has imported vLLM."""
        self._config, self._folder, self._progress = config, Path(config.run.dir), progress
        self._placements, self._gpus = placements, visible_gpus() if placements else []
        self._notices = NoticeFile(self._folder / "logs" / "notices.jsonl")
        given = ["--config", str(settings)]
        resumed = ["--resume"] if resume else []
        self.allocator = self._child("allocator", ["allocator", *given, "--supervised", *resumed], server)
        # The learner is restarted here, not by its launcher.
        self._learner = self._child(
            "learner", ["learner", *given, "--supervised", "--run.restarts=0", *resumed], server
        )
        if config.producer.engine == "vllm":
            fits = vllm_server and not needs_torchvision(config.model.source)
            server = vllm_server if fits else off(NOT_WITH_VLLM)
        self._producers = [
            self._child(f"producer-{i}", ["producer", *given, "--name", f"producer-{i}"], server)
            for i in range(config.run.producers)
        ]
        self._restarts_left = config.run.restarts
        self._stopping = False
        self._failed = False
        """True if the supervisor has ended the run because of a process."""
        self.interrupted = False
        self.problem = ""
        """Why the run ended early, if a process other than the allocator was the cause."""
        self.cannot_start = ""
        """`problem` with package versions and log, if a process has never worked. Resuming would not help then."""
        self.exit_status = -signal.SIGKILL
        """Exit status of the allocator, which is killed if the run is ended at once."""

    async def run(self, embedded: bool = False) -> None:
        """Start all processes, wait until the allocator ends, and then wait for the others."""
        children = [self.allocator, self._learner, *self._producers]
        try:
            async with trio.open_nursery() as nursery:
                interrupted = trio.Event()
                if threading.current_thread() is threading.main_thread():  # first, so that no process is left behind
                    await nursery.start(set_on_signal, interrupted, nursery.cancel_scope if embedded else None)
                self.allocator.start()  # it needs no torch, so it does not wait for the fork server
                nursery.start_soon(self._stop_on_interrupt, interrupted)
                nursery.start_soon(self._watch_learner)
                for child in self._producers:
                    nursery.start_soon(self._watch_producer, child)
                nursery.start_soon(follow_progress, self._folder, self._progress.note)
                nursery.start_soon(self._show_progress)
                nursery.start_soon(self._progress.follow_prints)
                nursery.start_soon(self._progress.check_when_due)
                nursery.start_soon(self._progress.follow_completions)
                self.exit_status = await self._watch_allocator()
                self._stopping = True
                with trio.move_on_after(STOP_GRACE_S):
                    if self.exit_status:
                        for child in (self._learner, *self._producers):
                            child.terminate()
                    for child in (self._learner, *self._producers):
                        await child.wait()
                if not (self._failed or self.interrupted):
                    self.cannot_start = self.allocator.cannot_start() or self._learner.cannot_start()
                nursery.cancel_scope.cancel()
        finally:
            for child in children:
                child.close()
            self._show_notices()

    def _child(self, name: str, arguments: list[str], server: str) -> Child:
        placement = self._placements.get(name, Placement(()))
        log_path = self._folder / "logs" / f"{name}.log"
        environment = placement.environment | openmp_environment(self._config) | {VARIABLE: server}
        environment |= self._notices.environment if self._config.environment.multi_turn else {}
        return Child(name, [*arguments, *placement.overrides], log_path, environment)

    async def _start_after_imports(self, child: Child) -> None:
        with timeline.span(child.name, "wait for the imports of the fork server"):
            await trio.to_thread.run_sync(wait_for_imports, child.environment[VARIABLE], abandon_on_cancel=True)
        if not self._stopping:
            child.start()

    async def _watch_allocator(self) -> int:
        """Wait until the allocator ends for good, restart it if it was killed, and return its last exit status."""
        spool = self._config.stream.spool
        while (status := await self.allocator.wait()) < 0 and spool and self._may_restart(self.allocator, status):
            self._restart(self.allocator, resume=True)
        if status < 0 and not spool:
            self._fail(f"the allocator ended ({_status(status)}), and with stream.spool = false the run ends with it")
        return status

    async def _watch_learner(self) -> None:
        await self._start_after_imports(self._learner)
        while status := await self._learner.wait():
            if (status > 0 and status != INTERRUPTED) or not self._may_restart(self._learner, status):
                self._fail(f"the learner ended ({_status(status)}): {self._learner.last_error()}", self._learner)
                return
            self._restart(self._learner, resume=True)

    async def _watch_producer(self, child: Child) -> None:
        await self._start_after_imports(child)
        while (status := await child.wait()) not in (0, INTERRUPTED):  # one that is told to leave frees its GPU
            if status == ConfigError.exit_status or not self._may_restart(child, status):
                left = f"{self._restarts_left} restarts left"
                self._fail(f"{child.name} ended ({_status(status)}), {left}: {child.last_error()}", child)
                return
            self._restart(child)

    def _may_restart(self, child: Child, status: int) -> bool:
        if self._stopping or not self._restarts_left or child.hopeless:
            return False
        self._restarts_left -= 1
        self._progress.note(f"{child.name} ended ({_status(status)}) and is restarted: {child.last_error()}")
        return True

    def _restart(self, child: Child, *, resume: bool = False) -> None:
        if resume and "--resume" not in child.arguments:
            child.arguments.append("--resume")
        child.start()

    def _fail(self, problem: str, child: Child | None = None) -> None:
        if not self._stopping:
            self._failed, self.problem = True, problem
            self.cannot_start = child.cannot_start() if child else ""
        self._stop()

    def _stop(self) -> None:
        """Tell the allocator to end the run in order. It tells the other processes."""
        if not self._stopping:  # a second signal would end it before it has written its report
            self.allocator.terminate()
        self._stopping = True

    async def _stop_on_interrupt(self, interrupted: trio.Event) -> None:
        await interrupted.wait()
        self.interrupted = True
        self._progress.note("stopping: the learner saves a checkpoint (press Ctrl-C again to stop at once)")
        self._stop()

    def _advise(self, measured: Mapping[str, float] | None = None) -> None:
        if advice := division_advice(self._config, self._placements, self._gpus, measured):
            self._progress.note(advice)

    def _show_notices(self) -> None:
        for notice in self._notices.take():
            for line in f"warning: {notice}".splitlines():
                self._progress.note(plain(line))

    async def _show_progress(self) -> None:
        stream = located(self._config.stream, self._folder)
        try:
            async with open_link(stream, role="observer", name="run", shared_config={}, timeout_s=math.inf) as link:
                self._advise()
                due, timed = 0, False
                while True:
                    self._progress.show(status := await link.status())
                    self._show_notices()
                    due = due or status.step + MEASURED_BATCHES
                    if status.pace_s and not timed:
                        timed, due = True, min(due, status.step + int(MEASURED_S / status.pace_s))
                    if status.step >= due and status.batch_seconds:
                        self._advise(status.batch_seconds)
                        due *= 4
                    await trio.sleep(STATUS_INTERVAL_S)
        except* GvmStreamError as group:
            log.debug("no more status: %s", leaf_error(group))


def _status(status: int) -> str:
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"
