"""Real `vllm serve` processes for tests."""

from __future__ import annotations

import os
import signal
import socket
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from gvm_stream.common.forks.client import Started
from gvm_stream.producers.engines.vllm.server_engine import VllmServerEngine
from gvm_stream.stream.weights.causal_lm import expected_shapes
from tests.support.forks import forked
from tests.support.stream_processes import free_address
from tests.support.tiny_models import VOCABULARY

START_S = 170.0
SERVER = {
    "VLLM_NO_USAGE_STATS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the model runs in the process of the engine, as it does on one GPU
}
FLAGS = (
    "--logprobs-mode=processed_logprobs",
    "--dtype=float32",
    "--enforce-eager",
    "--kv-cache-memory-bytes=134217728",
    "--max-num-seqs=32",
    "--skip-tokenizer-init",
    "--block-size=32",
    "--enable-scale-out",
    "--no-enable-chunked-prefill",  # or no request has a seed of its own on a CPU
)


@dataclass(frozen=True)
class Served:
    url: str
    process: Started

    def kill(self) -> None:
        """It and its children."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@contextmanager
def vllm_serve(
    model: Path,
    log: Path,
    *,
    dev_mode: bool = True,
    module: str = "tests.support.forking_vllm",
    backend: str = "gvm",
    flags: Sequence[str] = FLAGS,
    variables: Mapping[str, str] | None = None,
) -> Iterator[Served]:
    address = free_address().removeprefix("tcp://")
    host, port = address.split(":")
    environment = {"VLLM_SERVER_DEV_MODE": int(dev_mode), **(variables or {})}
    command = ["-m", module, f"--model={model}", f"--host={host}", f"--port={port}"]
    command.append(f'--weight-transfer-config={{"backend": "{backend}"}}')
    with log.open("wb") as out, forked([*command, *flags], out, out, vllm=True, **SERVER | environment) as process:
        served = Served(f"http://{address}", process)
        try:
            wait_until_ready(served.url, process, log)
            yield served
        finally:
            served.kill()


def wait_until_ready(url: str, process: Started, log: Path) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        if process.poll() is not None:
            break
        try:
            with urllib.request.urlopen(f"{url}/health", timeout=5):
                return
        except (urllib.error.URLError, OSError):
            time.sleep(0.1)
    raise RuntimeError(f"vllm serve did not start: {log.read_text()[-3000:]}")


class Relay:
    """A cable to a server that can be cut. Servers are reached at `url` through it."""

    def __init__(self, url: str) -> None:
        self._server = socket.create_server(("127.0.0.1", 0))
        self.lead_to(url)
        self.unavailable = False
        """Set: new connections are answered with 503, as by a proxy without a server."""
        self.silent = False
        """Set: nothing is passed on and no connection is closed, as when the server's host has vanished. Connections
        that have missed something stay silent for good."""
        self._dropped: set[socket.socket] = set()
        self._ends: list[socket.socket] = []
        self.url = f"http://127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def lead_to(self, url: str) -> None:
        host, port = url.removeprefix("http://").split(":")
        self._target = (host, int(port))

    def drop_connections(self) -> None:
        """The open connections fall silent without being closed; new ones work."""
        self._dropped = set(self._ends)

    def cut(self) -> None:
        for end in (self._server, *self._ends):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _accept(self) -> None:
        with suppress(OSError):  # the end of `cut`
            while True:
                client = self._server.accept()[0]
                try:
                    if self.unavailable:
                        raise ConnectionRefusedError
                    ends = (client, socket.create_connection(self._target))
                except OSError:
                    with client, suppress(OSError):
                        client.recv(1 << 16)
                        client.sendall(
                            b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                        )
                    continue
                self._ends += ends
                for source, target in (ends, ends[::-1]):
                    threading.Thread(target=self._copy, args=(source, target), daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):  # a server that is killed with unread data resets the connection
            while data := source.recv(1 << 16):
                if self.silent or source in self._dropped:
                    return
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)


_shared: dict[str, Served] = {}
"""Architecture -> the one server for all tests of this process; `close_shared` ends them."""
_ends = ExitStack()
_last: dict[str, VllmServerEngine] = {}
"""By URL."""


def shared_server(model: Path) -> Served:
    architecture = repr(expected_shapes(str(model)))
    if architecture not in _shared:
        folder = Path(_ends.enter_context(tempfile.TemporaryDirectory()))
        _shared[architecture] = _ends.enter_context(vllm_serve(model, folder / "log"))
    return _shared[architecture]


def shared_server_engine(
    model: Path, *, slots: int, max_length: int, end_tokens: tuple[int, ...] = ()
) -> VllmServerEngine:
    url = shared_server(model).url
    if url in _last:
        _last[url].close()
    engine = VllmServerEngine(
        [url],
        expected_shapes(str(model)),
        slots=slots,
        max_length=max_length,
        vocabulary=VOCABULARY,
        end_tokens=end_tokens,
        kv_policy="recompute",
    )
    _last[url] = engine
    engine.load_weights(model / "model.safetensors", 0)
    return engine


def close_shared() -> None:
    for engine in _last.values():
        engine.close()
    _ends.close()
