"""The real weight server, a process of its own, and a producer on "another host": the announced path is not there."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec
import pytest
import trio

from gvm_stream.config import StreamSection
from gvm_stream.errors import WeightsError
from gvm_stream.stream.protocol.codec import decode_from_weight_server, encode
from gvm_stream.stream.protocol.keys import create_keys
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.protocol.sockets import open_dealer
from gvm_stream.stream.protocol.weight_messages import Chunk, ChunkRefused, ChunkRequest
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.stream.weights.checksums import checksum
from gvm_stream.stream.weights.fetch import Fetch
from gvm_stream.stream.weights.source import WeightsSource
from tests.support.routers import router
from tests.support.strangers import PickleBomb
from tests.support.stream_processes import TIMEOUT_S, free_address
from tests.support.weight_servers import CONTENT, SIZE, pipe, served, start

pytestmark = pytest.mark.stream


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Published weights: version 3, of 10 MB."""
    folder = tmp_path_factory.mktemp("weights")
    (folder / "v00000003.safetensors").write_bytes(CONTENT)
    return folder


@pytest.fixture(scope="module")
def address(folder: Path) -> Iterator[str]:
    address = free_address()
    with served(folder, address):
        yield address


def names(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


@pytest.fixture
def source(tmp_path: Path) -> Iterator[WeightsSource]:
    with closing(WeightsSource(StreamSection(heartbeat_s=0.1, silence_s=5), "p", str(tmp_path))) as source:
        yield source


def announced(folder: Path, address: str) -> WeightsInfo:
    path = folder / "v00000003.safetensors"
    return WeightsInfo(version=3, path="/nowhere/v3", size=SIZE, checksum=checksum(path), address=address)


async def failure(source: WeightsSource, info: WeightsInfo) -> str:
    with trio.fail_after(20), pytest.raises(WeightsError) as caught:
        async with source.local(info):
            raise AssertionError("these weights must not be used")
    return str(caught.value)


async def test_weights_are_fetched_whole_and_the_copy_lasts_as_long_as_the_source(
    folder: Path, address: str, source: WeightsSource, tmp_path: Path
) -> None:
    async with source.local(announced(folder, address)) as copy:
        assert copy.parent.parent == tmp_path
        assert await trio.Path(copy).read_bytes() == CONTENT
    source.close()
    assert names(tmp_path) == []


async def test_a_file_that_is_there_is_used_in_place(folder: Path, source: WeightsSource) -> None:
    path = folder / "v00000003.safetensors"
    info = msgspec.structs.replace(announced(folder, free_address()), path=str(path))
    async with source.local(info) as used:
        assert used == path
    assert names(folder) == [path.name]


async def test_weights_that_are_not_the_announced_ones_are_refused(
    folder: Path, address: str, source: WeightsSource, tmp_path: Path
) -> None:
    info = announced(folder, address)
    assert "checksum" in await failure(source, msgspec.structs.replace(info, checksum="00" * 16))
    assert f"have {SIZE} bytes, expected {SIZE - 1}" in await failure(
        source, msgspec.structs.replace(info, size=SIZE - 1)
    )
    longer = await failure(source, msgspec.structs.replace(info, size=SIZE + 1))
    assert f"end after {SIZE} bytes" in longer
    assert f"expected {SIZE + 1}" in longer
    source.close()
    assert names(tmp_path) == []


async def test_a_version_that_is_gone_is_reported_to_be(folder: Path, address: str, source: WeightsSource) -> None:
    sentence = await failure(source, msgspec.structs.replace(announced(folder, address), version=2))
    assert sentence.startswith("weights of version 2 cannot be fetched: they are not there any more")


async def test_a_server_that_is_not_there_is_silent(folder: Path, tmp_path: Path) -> None:
    address = free_address()
    with closing(WeightsSource(StreamSection(heartbeat_s=0.1, silence_s=0.3), "p", str(tmp_path))) as source:
        sentence = await failure(source, announced(folder, address))
    assert f"{address} has been silent for 0.3 s at byte 0 of {SIZE}" in sentence


async def test_a_copy_that_cannot_be_written_is_a_weights_error(folder: Path, address: str, tmp_path: Path) -> None:
    with pytest.raises(WeightsError, match="No such file or directory"):
        await Fetch(StreamSection(), "p", announced(folder, address), tmp_path / "gone" / "copy").run()


async def test_a_server_that_sends_invalid_data_is_a_weights_error(folder: Path, source: WeightsSource) -> None:
    address = free_address()
    async with router(StreamSection(address=address), "learner") as rogue:

        async def answer() -> None:
            identity, _ = await rogue.recv()
            rogue.try_send([identity, b"nonsense"])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            assert "unreadable message of 8 bytes" in await failure(source, announced(folder, address))


async def test_invalid_requests_and_impossible_offsets_do_not_end_the_server(
    folder: Path, address: str, tmp_path: Path
) -> None:
    bomb = PickleBomb(tmp_path / "marker")
    dealer = open_dealer(address, "k", StreamSection(), "producer", b"producer/x", "learner")
    with dealer as (raw, _), ZmqSocket(raw) as stray, trio.fail_after(TIMEOUT_S):
        for frames in ([b""], [b"\xc1"], [b"a", b"b"], [b"\x91" * 100_000], [bomb.message()]):
            await stray.send(frames)
        bomb.throw_at(address)
        for offset in (-1, 2**63, 2**64 - 1):
            await stray.send([encode(ChunkRequest(version=3, offset=offset))])
            assert isinstance(decode_from_weight_server(await stray.recv()), ChunkRefused)
        await stray.send([encode(ChunkRequest(version=3, offset=SIZE - 2))])
        chunk = decode_from_weight_server(await stray.recv())
        assert isinstance(chunk, Chunk)
        assert (chunk.offset, len(chunk.data)) == (SIZE - 2, 2)
        bomb.assert_harmless()


async def test_with_keys_weights_are_for_producers_that_have_one(folder: Path, tmp_path: Path) -> None:
    keys, strangers, copies = tmp_path / "keys", tmp_path / "strangers", tmp_path / "copies"
    create_keys(keys)
    create_keys(strangers)
    copies.mkdir()
    (strangers / "public.keys").write_text((keys / "public.keys").read_text())
    address = free_address()

    def source(keys: Path | str) -> WeightsSource:
        stream = StreamSection(heartbeat_s=0.1, silence_s=5, keys=str(keys))
        return sources.enter_context(closing(WeightsSource(stream, "p", str(copies))))

    with served(folder, address, str(keys)), ExitStack() as sources:
        async with source(keys).local(announced(folder, address)) as copy:
            assert await trio.Path(copy).read_bytes() == CONTENT
        sources.close()  # or the others would find its copy
        refused = await failure(source(strangers), announced(folder, address))
        assert f"cannot be fetched to {copy.with_name('partial')}: the learner at {address} does not " in refused
        assert "cannot be fetched" in await failure(source(""), announced(folder, address))
    assert names(copies) == []


def test_an_interrupt_of_the_terminal_is_for_the_learner(folder: Path) -> None:
    with served(folder, free_address()) as server:
        server.send_signal(signal.SIGINT)
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(0.5)
        pipe(server.stdin).close()
        assert server.wait(TIMEOUT_S) == 0


def test_the_server_ends_with_its_standard_input(folder: Path) -> None:
    with served(folder, free_address()) as server:
        pipe(server.stdin).close()
        assert server.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize(
    ("listen", "status", "part"),
    [(None, 1, "is in use"), ("tcp://no-such-interface:5711", 1, "cannot be bound"), ("tcp://h", 2, "tcp://HOST:PORT")],
)
def test_an_address_that_cannot_be_served_on_is_one_sentence(
    folder: Path, address: str, listen: str | None, status: int, part: str
) -> None:
    with start(folder, listen or address) as server:
        said, _ = server.communicate(timeout=20)
        assert server.returncode == status
    (line,) = said.splitlines()
    assert line.startswith(f'stream.weights_address = "{listen or address}" ')
    assert part in line
