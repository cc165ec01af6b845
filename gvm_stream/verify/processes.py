"""The pool's side of the verifier processes: it starts their template, forks workers, talks to them and kills them."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence, Set
from itertools import count
from pathlib import Path

import anyio
import anyio.abc
import anyio.to_thread
import msgspec
import psutil
from anyio.streams.buffered import BufferedByteReceiveStream

from gvm_stream.common.private_folders import TEMPORARY_ROOT
from gvm_stream.common.processes.program import module_command
from gvm_stream.common.processes.system import available_memory
from gvm_stream.config import VerifierSection
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.verify.code.confinement import require_sandbox
from gvm_stream.verify.frames import READY, frame, split_frames
from gvm_stream.verify.parts.messages import Greeting, PartCall, PartResult, Service
from gvm_stream.verify.verdict import Verdict, VerifyItem

START_S = 60.0
"""Seconds that a template may take to start or to prepare for a kind of verifier, enough for a busy machine."""
LOAD_S = 280.0
"""Seconds that a process may take to import the user's functions or to load a reward model."""
STOP_S = 5.0
"""Longest time that a template may take to end, in seconds. After that it is killed."""
NICE = 10
"""Nice value of a worker with a slow item."""
MEASURED_VERDICTS = 64
"""Number of verdicts over which the CPU time of a worker is measured. The system counts it in steps of 10 ms."""
MEMORY_SHARE = 0.25
"""Share of the available memory that the copies of a worker may take."""
MAX_FOLDER_BYTES = 64
"""Longest path of the temporary folder that leaves room for a socket in it, whose path may have about 100 bytes."""

LOST = (
    *(anyio.BrokenResourceError, anyio.EndOfStream, anyio.IncompleteRead, anyio.ClosedResourceError),
    *(OSError, psutil.NoSuchProcess),
)
"""Errors that are raised by an exchange with a process that has ended."""

_VERDICTS: msgspec.msgpack.Decoder[Verdict | PartResult] = msgspec.msgpack.Decoder(Verdict | PartResult)


class WorkerProcess:
    """A process that judges items. It is killed through psutil, which notices if another process has got its process
    id after its end."""

    def __init__(self, stream: anyio.abc.ByteStream) -> None:
        self._stream = stream
        self._received = b""
        self._process: psutil.Process | None = None
        self.judged = 0
        """Number of verdicts that were received."""
        self._measured = (0, 0.0)
        """`judged` and the CPU seconds at the last measurement."""

    async def greet(self, service: Service | None = None) -> None:
        """Wait until the process is ready. Raise ConfigError if it cannot be that `service`."""
        await self._stream.send(frame(service))
        (content,) = await self._frames()
        self.greeting, self.address = msgspec.msgpack.decode(content, type=Greeting), service.address if service else ""
        if self.greeting.problem:
            raise ConfigError(self.greeting.problem)
        self._process = psutil.Process(self.greeting.pid)

    async def send(self, items: Sequence[VerifyItem | PartCall]) -> None:
        await self._stream.send(frame(items[0] if items and isinstance(items[0], PartCall) else items))

    async def receive(self) -> list[Verdict | PartResult]:
        """Wait for at least one verdict and return all that have arrived. The call may be cancelled and repeated."""
        verdicts = [_VERDICTS.decode(content) for content in await self._frames()]
        self.judged += len(verdicts)
        return verdicts

    def give_way(self) -> None:
        """Lower the priority of the process permanently. It does not get the lowest priority, with which it would get
        no CPU time beside a busy learner."""
        if self._process:
            with contextlib.suppress(psutil.Error):  # it has ended, or has a lower priority already
                self._process.nice(NICE)

    def cpu_per_verdict(self) -> float:
        """Return the CPU seconds of a recent verdict, once in `MEASURED_VERDICTS`, and else 0. The first ones do not
        count, since they may import or load something."""
        judged, seconds = self._measured
        if self._process and self.judged >= judged + MEASURED_VERDICTS:
            with contextlib.suppress(psutil.Error):
                self._measured = self.judged, sum(self._process.cpu_times()[:2])
                return (self._measured[1] - seconds) / (self.judged - judged) if judged else 0.0
        return 0.0

    def has_room_for(self, copies: int) -> bool:
        """Return whether so many processes like this one fit. None does if it uses a GPU, whose memory is divided."""
        with contextlib.suppress(psutil.Error, OSError):
            if self._process and b"/dev/nvidia" not in Path(f"/proc/{self._process.pid}/maps").read_bytes():
                return copies * int(self._process.memory_info().rss) <= MEMORY_SHARE * available_memory()
        return False

    def has_ended(self) -> bool:
        try:
            return not self._process or self._process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    async def kill(self) -> None:
        process, self._process = self._process, None
        if process:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        await anyio.aclose_forcefully(self._stream)

    async def _frames(self) -> list[bytes]:
        """Return all complete frames that have arrived, at least one: waking up costs more than reading a frame."""
        contents, self._received = split_frames(self._received)
        while not contents:
            contents, self._received = split_frames(self._received + await self._stream.receive())
        return contents


def _kill_session(template: int) -> None:
    """Kill a template, its workers, and the processes that users' functions have started."""
    for pid in psutil.pids():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(pid) == template:
                os.killpg(os.getpgid(pid), signal.SIGKILL)


class Template:
    """The process from which workers are forked. It is started when it is needed, and again if it has ended."""

    def __init__(self, settings: VerifierSection, log: str = "") -> None:
        self._settings, self._log, self._numbers = settings, log, count()
        self._kinds: set[str] = set()
        self._process: anyio.abc.Process | None = None
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._talking = anyio.Lock()
        self._closed = False

    async def prepare(self, kinds: Set[str]) -> bool:
        """Prepare later workers for these kinds of verifiers. Return True if earlier workers lack one of them."""
        if "code" in kinds - self._kinds:
            await anyio.to_thread.run_sync(require_sandbox)
        new = kinds - self._kinds
        self._kinds |= new
        if new and self._process is not None:
            async with self._talking:
                with contextlib.suppress(*LOST):  # the next fork starts another, with all kinds
                    await self._tell(self._process, new)
        return bool(new)

    async def fork(self, parts: tuple[str, ...] = ()) -> WorkerProcess:
        """Return a new worker that is ready to judge, or a service for `parts`. Raise ClosedResourceError after
        `close`, and StreamError if the processes do not start in time."""
        async with self._talking:
            if self._closed:
                raise anyio.ClosedResourceError
            if self._process is not None:
                try:
                    return await self._connect(parts)
                except LOST:
                    await self.stop()
            try:
                await self._start()
                return await self._connect(parts)
            except LOST as error:
                await self.stop()
                raise StreamError(
                    f"The verifier processes did not start within {START_S:g} s, or have ended or taken {LOAD_S:g} s "
                    f"while loading the reward: {error!r}."
                ) from error

    async def close(self) -> None:
        """Stop permanently. Calls that are still running, as after Ctrl-C, must not start the process again."""
        self._closed = True
        await self.stop()

    async def stop(self) -> None:
        """Kill and reap all workers and the template."""
        process, self._process = self._process, None
        if process is not None:
            with anyio.CancelScope(shield=True):
                assert process.stdin is not None
                await process.stdin.aclose()
                with anyio.move_on_after(STOP_S):
                    await process.wait()
                _kill_session(process.pid)
                await process.aclose()
        if self._folder is not None:
            self._folder.cleanup()

    async def _start(self) -> None:
        short = len(os.fsencode(tempfile.gettempdir())) <= MAX_FOLDER_BYTES
        self._folder = tempfile.TemporaryDirectory(prefix="gvm-stream-verify-", dir=None if short else "/tmp")
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
            "TMPDIR": self._folder.name,  # files that killed workers leave are removed with the pool
            TEMPORARY_ROOT: os.environ.get(TEMPORARY_ROOT) or tempfile.gettempdir(),
        }
        command = [*module_command("gvm_stream.verify.worker", environment), self._address, self._log]
        process = await anyio.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=None, env=environment, start_new_session=True
        )
        self._process = process
        assert process.stdin is not None
        assert process.stdout is not None
        with anyio.fail_after(START_S):
            await process.stdin.send(frame(self._settings))
            await BufferedByteReceiveStream(process.stdout).receive_exactly(len(READY))
        await self._tell(process, self._kinds)

    @property
    def _address(self) -> str:
        assert self._folder is not None
        return os.path.join(self._folder.name, "socket")

    async def _tell(self, process: anyio.abc.Process, kinds: Set[str]) -> None:
        assert process.stdin is not None
        for kind in sorted(kinds):
            await process.stdin.send(frame(kind))

    async def _connect(self, parts: tuple[str, ...]) -> WorkerProcess:
        with anyio.fail_after(LOAD_S if parts or self._settings.runs_user_code else START_S):
            stream = await anyio.connect_unix(self._address)
            worker = WorkerProcess(stream)
            try:
                await worker.greet(
                    Service(f"{os.path.dirname(self._address)}/{next(self._numbers)}", parts) if parts else None
                )
            except BaseException:
                await worker.kill()
                raise
            return worker
