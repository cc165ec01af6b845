"""`gvm-stream run`: start the allocator, the learner and the producers on this machine, show progress, and end them in
order.

The processes are the same as those that users start by hand. The supervisor only starts, watches and stops them, and
restarts those that die. It always restarts producers. It restarts the allocator and the learner only if they were
killed, because an error of their own would occur again. It gives up a process that fails twice in the same way before
it has ever worked. The allocator ends when its standard input is closed, so no process outlives a supervisor that is
killed.
"""

from __future__ import annotations

import json
import logging
import math
import shutil
import signal
import sys
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
import zmq

from gvm_stream.broker.resuming import SPOOL, check_resume, nothing_left, require_same_run, way_on
from gvm_stream.commands.arguments import require_access
from gvm_stream.commands.child import Child
from gvm_stream.commands.gpus.assignment import has_local_engines
from gvm_stream.commands.placement import Placement, described, division_advice, openmp_environment, place, visible_gpus
from gvm_stream.commands.preflight import preflight
from gvm_stream.commands.progress import NO_EXTRA, ExtraOutput, Progress
from gvm_stream.config import Config, StreamSection
from gvm_stream.config.file import written
from gvm_stream.config.judges import api_key
from gvm_stream.config.rules import runs_programs
from gvm_stream.errors import ConfigError, DataError, GvmStreamError, StreamError
from gvm_stream.files import INPUTS, write_atomically
from gvm_stream.forks.client import wait_for_imports
from gvm_stream.forks.owner import MODULES, WITH_PROCESSORS, fork_server
from gvm_stream.forks.request import OFF, VARIABLE
from gvm_stream.process import leaf_error, set_on_signal
from gvm_stream.verify.code.protection import protection, require_sandbox
from gvm_stream.wire.link import open_link
from gvm_stream.wire.sockets import bind_router

log = logging.getLogger(__name__)

EXAMPLES = Path(__file__).with_name("examples")
"""In a checkout, a link to its folder of that name; an installed package has copies."""
STATUS_INTERVAL_S = 0.5
MEASURED_BATCHES = 10
"""Number of batches after which the division of the GPUs is first judged by measured times."""
STOP_GRACE_S = 30.0
"""Seconds that the processes have to end in order after a stop. This includes the learner's last checkpoint."""


class Start(NamedTuple):
    """What the checks before a run have found."""

    changes: list[str]
    """The keys that change on a resume."""
    placements: Mapping[str, Placement]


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
    ) -> None:
        """`settings` is the file from which the processes read `config`. `placements` says which GPUs they get, by
        name. `server` is the folder of the fork server."""
        self._config, self._folder, self._progress = config, Path(config.run.dir), progress
        self._placements, self._gpus = placements, visible_gpus() if placements else []
        given = ["--config", str(settings)]
        resumed = ["--resume"] if resume else []
        self.allocator = self._child("allocator", ["allocator", *given, "--supervised", *resumed], server)
        # The learner is restarted here, not by its launcher.
        self._learner = self._child(
            "learner", ["learner", *given, "--supervised", "--run.restarts=0", *resumed], server
        )
        if config.producer.engine == "vllm":  # it sets variables that torch and transformers read at their import
            server = OFF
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
                nursery.start_soon(self._stop_when_told, interrupted)
                nursery.start_soon(self._watch_learner)
                for child in self._producers:
                    nursery.start_soon(self._watch_producer, child)
                nursery.start_soon(self._show_progress)
                nursery.start_soon(self._progress.follow_prints)
                nursery.start_soon(self._progress.follow_completions)
                self.exit_status = await self._watch_allocator()
                self._stopping = True
                with trio.move_on_after(STOP_GRACE_S):
                    if self.exit_status:
                        for child in (self._learner, *self._producers):
                            child.terminate()
                    for child in (self._learner, *self._producers):
                        await child.wait()
                    failed = await self._learner.wait() > 0 and not (self.exit_status or self.problem)
                    if failed and not (words := self._learner.last_words()).startswith("interrupted"):
                        self.problem = f"the learner cannot go on: {words}"  # its goodbye was lost with its connection
                if not (self._failed or self.interrupted):
                    self.cannot_start = self.allocator.cannot_start() or self._learner.cannot_start()
                nursery.cancel_scope.cancel()
        finally:
            for child in children:
                child.close()

    def _child(self, name: str, arguments: list[str], server: str) -> Child:
        placement = self._placements.get(name, Placement(()))
        log_path = self._folder / "logs" / f"{name}.log"
        environment = placement.environment | openmp_environment(self._config) | {VARIABLE: server}
        return Child(name, [*arguments, *placement.overrides], log_path, environment)

    async def _start_after_imports(self, child: Child) -> None:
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
            if status > 0 and self._stopping:  # a second signal would end the allocator before it has said why
                with trio.move_on_after(self._config.stream.silence_s):
                    await self.allocator.wait()
            if status > 0 or not self._may_restart(self._learner, status):
                self._fail(f"the learner ended ({_status(status)}): {self._learner.last_words()}", self._learner)
                return
            self._restart(self._learner, resume=True)

    async def _watch_producer(self, child: Child) -> None:
        await self._start_after_imports(child)
        while status := await child.wait():
            if status == ConfigError.exit_status or not self._may_restart(child, status):
                left = f"{self._restarts_left} restarts left"
                self._fail(f"{child.name} ended ({_status(status)}), {left}: {child.last_words()}", child)
                return
            self._restart(child)

    def _may_restart(self, child: Child, status: int) -> bool:
        if self._stopping or not self._restarts_left or child.hopeless:
            return False
        self._restarts_left -= 1
        self._progress.note(f"{child.name} ended ({_status(status)}) and is started again: {child.last_words()}")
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
        self._stopping = True
        self.allocator.terminate()

    async def _stop_when_told(self, interrupted: trio.Event) -> None:
        await interrupted.wait()
        self.interrupted = True
        self._progress.note("stopping: the learner saves a checkpoint, everybody says goodbye (again to end at once)")
        self._stop()

    def _advise(self, measured: Mapping[str, float] | None = None) -> None:
        if advice := division_advice(self._config, self._placements, self._gpus, measured):
            self._progress.note(advice)

    async def _show_progress(self) -> None:
        try:
            async with open_link(
                self._config.stream, role="observer", name="run", shared_config={}, timeout_s=math.inf
            ) as link:
                self._advise()
                due = 0
                while True:
                    self._progress.show(status := await link.status())
                    due = due or status.step + MEASURED_BATCHES
                    if status.step >= due and status.batch_seconds:
                        self._advise(status.batch_seconds)
                        due *= 4
                    await trio.sleep(STATUS_INTERVAL_S)
        except* GvmStreamError as group:
            log.debug("no more status: %s", leaf_error(group))


def run(
    config: Config, *, resume: Path | None, plain: bool, embedded: bool = False, extra: ExtraOutput = NO_EXTRA
) -> int:
    """Run all processes in `run.dir`, or continue the run in `resume`. Return the exit status: 0 if the run finished,
    130 if it was interrupted. Raise GvmStreamError if it failed, or if it cannot go on as `config` says; nothing has
    changed in `resume` then. A second signal ends this process, or only the run if it is `embedded` in a program."""
    if resume and (done := already_done(config, resume)):
        sys.stdout.write(f"{done}\n")
        return 0
    with _fork_server(config):  # it imports while the run is checked
        start = check_run(config, resume)
        return supervise(config, start, resume=resume, plain=plain, embedded=embedded, extra=extra)


def _fork_server(config: Config) -> AbstractContextManager[str]:
    return fork_server(openmp_environment(config), WITH_PROCESSORS if config.data.images else MODULES)


def already_done(config: Config, folder: Path) -> str:
    """Return a sentence that says so if the run in `folder` has done all that `config` asks for, else an empty text.
    Raise ConfigError if `config` is that of another run."""
    require_access(folder, write=True)
    require_same_run(config, folder)
    return nothing_left(config, folder)


def check_run(config: Config, resume: Path | None, *, decided: bool = False) -> Start:
    """Raise GvmStreamError if the run is refused. No file changes. A configuration that has just been `decided`, as by
    `init`, has passed `preflight`."""
    changes = check_resume(config, resume) if resume else []
    if not decided:
        preflight(config)
    api_key(config.verifier.judge)
    check_address(config.stream)
    if runs_programs(config):
        require_sandbox()
    elif config.data.verifier_column and (problem := protection().refusal or protection().lacks):
        log.warning('for rows whose data.verifier_column is "code", %s', problem)
    uses_gpus = config.producer.engine == "vllm" or {config.learner.device, config.producer.device} != {"cpu"}
    gpus = visible_gpus() if uses_gpus else []
    if not gpus and config.learner.device != "cpu" and has_local_engines(config):
        log.warning(
            "nvidia-smi lists no whole GPU (MIG or ROCm?), so devices and memory are neither divided nor checked: name "
            "them in learner.device and producer.device, and give a vLLM that shares one a gpu_memory_utilization"
        )
    return Start(changes, place(config, gpus, ["learner.lora_rank"] if resume else ()))


def supervise(
    config: Config, start: Start, *, resume: Path | None, plain: bool, embedded: bool, extra: ExtraOutput = NO_EXTRA
) -> int:
    """Do the work of `run`, after `check_run`."""
    changes, placements = start
    folder = resume or free_folder(Path(config.run.dir))
    existed = folder.exists()
    config = msgspec.structs.replace(config, run=msgspec.structs.replace(config.run, dir=str(folder)))
    # On a resume, this file becomes config.json only after the allocator has checked that the run can continue with it.
    settings = folder / ("resumed.json" if resume else "config.json")
    write_atomically(settings, written(config))
    with (
        _fork_server(config) as server,
        Progress(config, folder, plain=plain, extra=extra) as progress,
    ):
        for change in changes:
            progress.note(f"changed: {change}")
        for line in described(placements):
            progress.note(line)
        supervisor = Supervisor(
            config, settings, placements, resume=resume is not None, progress=progress, server=server
        )
        trio.run(supervisor.run, embedded)
    report_path = folder / "report.json"
    if supervisor.interrupted and supervisor.exit_status == -signal.SIGTERM:
        progress.note("interrupted before the run began")
        return 130
    if supervisor.interrupted and supervisor.exit_status == -signal.SIGKILL and not supervisor.problem:
        return 130
    if supervisor.cannot_start:
        raise StreamError(supervisor.cannot_start)
    if supervisor.exit_status or supervisor.problem:
        problem = supervisor.problem or supervisor.allocator.last_words()
        error = DataError if supervisor.exit_status == DataError.exit_status else StreamError
        refused = error is DataError  # the same configuration would be refused again
        if refused and not resume and not (folder / SPOOL).exists():
            _clear(folder, whole=not existed)
        begun = config.stream.spool and (folder / SPOOL).parent.exists() and not refused
        raise error(f"{problem}; {way_on(config, folder)}" if begun else problem)
    report = json.loads(report_path.read_text())
    from gvm_stream.commands.report.page import render  # imports jinja2, which is needed only here

    try:
        write_atomically(folder / "report.html", render(report, folder.name).encode())
    except OSError as error:
        progress.note(f"{folder / 'report.html'} cannot be written: {error.strerror}")
    progress.summary(report, folder)
    if lost := report["faults"].get("lost_batches"):
        progress.note(
            f"the last {lost} batches before a restart were lost with a part of {folder / SPOOL}, and others were "
            "sampled and trained on in their place"
        )
    return 0 if report["outcome"] == "finished" else 130


def _clear(folder: Path, *, whole: bool) -> None:
    """Remove what a new run has written before its data were refused, so that the corrected one gets the folder."""
    for path in [folder] if whole else [path for path in folder.iterdir() if path.name != INPUTS]:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def example_file(name: str) -> Path:
    """Return the configuration file of an example, whose data and model are beside it."""
    files = {path.stem: path for path in sorted(EXAMPLES.glob("*.toml"))}
    if name not in files:
        raise ConfigError(f"there is no example {name!r}; there are {', '.join(files)}")
    return files[name]


def check_address(stream: StreamSection) -> None:
    """Raise the error that the allocator would raise if it cannot listen on its address, before anything is written or
    started. Otherwise the other processes could join another run that listens there before the allocator notices that
    its port is in use."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        bind_router(context, stream.address, "stream.address", stream=stream, server="allocator").close()
    finally:
        context.term()


def free_folder(wanted: Path) -> Path:
    """Return `wanted`, or the first of wanted-2, wanted-3, ... that does not hold a run."""
    wanted = wanted if wanted.name else wanted.absolute()
    for number in range(1, 10_000):
        folder = wanted if number == 1 else wanted.with_name(f"{wanted.name}-{number}")
        try:
            taken = folder.exists() and any(path.name != INPUTS for path in folder.iterdir())
        except OSError as error:
            raise ConfigError(f'run.dir = "{folder}" cannot be used as a folder: {error.strerror}') from error
        if not taken:
            return folder
    raise ConfigError(f'run.dir = "{wanted}": there are 10,000 runs beside it; choose another folder')


def _status(status: int) -> str:
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"
