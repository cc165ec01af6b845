"""Starts the processes behind one command, and again if they die: the learner, its ranks or a producer."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from gvm_stream.common.processes.deadline import DEADLINE_FILE, Deadline
from gvm_stream.common.processes.program import module_command
from gvm_stream.common.processes.start_failures import HOPELESS, Attempts, Failure, watch_attempts
from gvm_stream.common.processes.system import RANK_STORE
from gvm_stream.config import Config
from gvm_stream.errors import INTERRUPTED, ConfigError, StreamError
from gvm_stream.runner.forecast import forecast
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.placement import learner_ranks, visible_gpus
from gvm_stream.stream.sizing.memory_needs import engine_devices
from gvm_stream.stream.weights.shared_folder import SharedFolder

log = logging.getLogger(__name__)

SHUTDOWN_S = 540
"""Seconds that the ranks have after a signal, to save a checkpoint."""
POLL_S = 0.1
"""Seconds between two looks whether a rank has ended."""


def ranks_to_start(config: Config) -> int:
    """Return the number of processes that the learner needs here: 1 if it is this one. Raise ConfigError if torchrun
    has started another number than `learner.ranks`, or if the GPUs are too few."""
    wanted = config.learner.ranks
    if "WORLD_SIZE" in os.environ:
        started = int(os.environ.get("LOCAL_WORLD_SIZE", wanted))
        if wanted not in (0, started):
            raise ConfigError(f"learner.ranks = {wanted}, and torchrun has started {started} here; expected that, or 0")
        return 1
    gpus = visible_gpus() if config.learner.device.startswith("cuda") else []
    return learner_ranks(config, gpus) if gpus else wanted or 1


def log_forecast(config: Config) -> None:
    """Log what a new run will take, if it gets `run.producers` engines on GPUs like the learner's."""
    if Path(config.run.dir, "checkpoints").exists():
        return
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    kind = visible_gpus()[:1] if config.learner.device.startswith("cuda") else []
    gpus = kind * (ranks + config.run.producers * engine_devices(config))
    for sentence in forecast(changed(config, {"learner.ranks": ranks}), gpus):
        log.info("%s", sentence)


def launch(config: Config, ranks: int, arguments: Sequence[str]) -> int:
    """Run `gvm-stream ARGUMENTS` as `ranks` processes on this machine, and return their exit status.
    After a kill they continue from the last checkpoint, `run.restarts` times; then this process ends by the same
    signal, as a single rank would. Raise StreamError if they die twice in the same way before their first batch."""
    with watch_attempts() as attempts, _deadline_file() as file:
        os.environ.update(attempts.environment | {DEADLINE_FILE: file})
        return _launch(config, ranks, arguments, attempts)


@contextmanager
def _deadline_file() -> Iterator[str]:
    """Give the file in which all starts of a process keep the deadline of their wait for the allocator."""
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        yield os.environ.get(DEADLINE_FILE) or os.path.join(folder, "deadline")


def _launch(config: Config, ranks: int, arguments: Sequence[str], attempts: Attempts) -> int:
    from torch.distributed.elastic.multiprocessing import SignalException

    logging.getLogger("torch.distributed").setLevel(logging.CRITICAL)  # the ranks say why they end
    os.environ.setdefault("OMP_NUM_THREADS", str(config.learner.threads))
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as under torchrun
    killed = 0
    for restart in range(config.run.restarts + 1):
        if restart:
            log.warning("a rank was killed by signal %d; all are restarted from the last checkpoint", killed)
        try:
            statuses = _run_ranks(ranks, [*arguments, *["--resume"] * bool(restart)])
        except SignalException:
            return INTERRUPTED
        if not statuses:
            return 0
        causes = [status for status in statuses if status != -signal.SIGTERM] or statuses  # the launcher sends it
        if min(causes) > 0:
            return max(causes)
        killed = -min(causes)
        failure = attempts.failed(-killed)
        if attempts.hopeless:
            raise _hopeless("the learner", failure)
    if killed != signal.SIGKILL:
        signal.signal(killed, signal.SIG_DFL)
    signal.raise_signal(killed)
    return 1


def _run_ranks(ranks: int, arguments: Sequence[str]) -> list[int]:
    """Run the ranks until all have ended or one fails. Return the exit statuses of those that failed first. Pass a
    signal on to them, and raise torch's SignalException once they have ended.

    They meet in a file of a private folder, because the store of torchrun lets in anybody, on all interfaces.
    """
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException, start_processes

    words = (*module_command("gvm_stream")[1:], *arguments)
    with closing(SharedFolder("", "ranks", uuid.uuid4().hex)) as private:
        common = {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "GROUP_RANK": "0"}
        common[RANK_STORE] = str(private.folder / "store")
        variables = {rank: common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(ranks)}
        logs = DefaultLogsSpecs(str(private.folder))
        processes = start_processes("learner", sys.executable, dict.fromkeys(variables, words), variables, logs)
        try:
            result = processes.wait(period=POLL_S)
        except SignalException as received:
            processes.close(received.sigval, SHUTDOWN_S)
            raise
        finally:
            processes.close()
    failures = list(result.failures.values()) if result else []
    since = min((failure.timestamp for failure in failures), default=0)
    return [failure.exitcode for failure in failures if failure.timestamp <= since + 1]


def keep_running(arguments: Sequence[str], restarts: int) -> int:
    """Run `gvm-stream ARGUMENTS` until it exits with 0, with a wrong configuration, after a signal or after waiting
    for the allocator in vain, and at most `restarts` times again. Return its last exit status. Raise StreamError if it
    fails twice in the same way before it has ever worked, unless another process is the cause."""
    child: subprocess.Popen[bytes] | None = None

    def stop(number: int, frame: object) -> None:
        nonlocal restarts
        restarts = 0
        if child:
            child.send_signal(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    command = [*module_command("gvm_stream"), *arguments, f"--parent={os.getpid()}"]
    with watch_attempts() as attempts, _deadline_file() as file:
        environment = os.environ | attempts.environment | {DEADLINE_FILE: file}
        while True:  # in a session of its own, Ctrl-C reaches the child once
            child = subprocess.Popen(command, start_new_session=True, env=environment)
            status, left = child.wait(), Deadline(Path(file)).seconds_left()
            if status in (0, ConfigError.exit_status) or not restarts or (left is not None and left <= 0):
                return status if status >= 0 else 128 - status
            failure = attempts.failed(status)
            if attempts.hopeless and not failure.of_peer:
                raise _hopeless("the process", failure)
            restarts -= 1
            how = f"status {status}" if status > 0 else f"killed by signal {-status}"
            log.warning("the process ended (%s) and is restarted; restarts left: %d", how, restarts)


def _hopeless(name: str, failure: Failure) -> StreamError:
    return StreamError(f"{name} {HOPELESS}: {failure.cause}; installed are {failure.releases}")
