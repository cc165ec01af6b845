"""Fetching images from a real allocator, with keys."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from msgspec.structs import replace

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.service import serve
from gvm_stream.broker.storage.spool import MemorySpool
from gvm_stream.common.files import write_atomically
from gvm_stream.errors import DataError, StreamError
from gvm_stream.models.vision.image_ids import possible_ids
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol.authentication import listening
from gvm_stream.stream.protocol.image_client import ImageFetcher, with_local_images
from gvm_stream.stream.protocol.image_server import CHUNK_BYTES, ImageServer
from gvm_stream.stream.protocol.keys import create_keys, revoke_key
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from gvm_stream.verify.reward.columns import decode_columns, encode_columns, image_reference
from tests.support.doubles import local_stream
from tests.support.scripted_peers import AGREED, config, prompt_set


class Hosts:
    def __init__(self, folder):
        create_keys(folder / "keys")
        self.stream = replace(local_stream(silence_s=1.5), keys=str(folder / "keys"), max_message_mib=1)
        self.folder, self.store, self.sent = folder, ImageStore(folder / "allocator" / IMAGES), {}
        self.answering = lambda request: None

    def config(self, host, **stream):
        usual = config()
        run, data = replace(usual.run, dir=str(self.folder / host)), replace(usual.data, images=True)
        return replace(usual, run=run, data=data, stream=replace(self.stream, **stream))

    @asynccontextmanager
    async def allocator(self):
        own, now = self.config("allocator"), trio.current_time()
        broker = Broker(own, AGREED, prompt_set(), Metrics("allocator"), run="r", now=now, saved=None)
        async with (
            listening(own.stream.address, "k", stream=own.stream, server="allocator", count=len) as socket,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(serve, broker, socket, MemorySpool(), trio.Event())
            yield
            nursery.cancel_scope.cancel()

    async def read(self, image, role="producer"):
        self.fetcher = ImageFetcher(self.config("other"), role)
        return await trio.to_thread.run_sync(self.fetcher.read, image)


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    made, answer = Hosts(tmp_path), ImageServer._answer

    def counted(server, identity, request):
        made.answering(request)
        found = answer(server, identity, request)
        made.sent[identity, request.offset] = len(getattr(found, "data", b""))
        return found

    monkeypatch.setattr(ImageServer, "_answer", counted)
    return made


@pytest.mark.parametrize("size", [1, CHUNK_BYTES, 64 << 20])
async def test_an_image_is_sent_to_a_host_once_whatever_the_limit_of_messages(hosts, size):
    image = hosts.store.add(content := Random(0).randbytes(size))
    async with hosts.allocator():
        assert await hosts.read(image) == await hosts.read(image, "learner") == content
    assert hosts.fetcher.read(image) == content
    assert sum(hosts.sent.values()) == size


async def test_a_file_of_another_run_with_the_same_id_is_replaced(hosts):
    files = {}
    pairs = ((image, b"%d" % number) for number in range(10**5) for image in possible_ids(b"%d" % number))
    image, stale = next((image, file) for image, file in pairs if files.setdefault(image, file) != file)
    write_atomically(hosts.store.path(image), files[image])
    write_atomically(ImageStore(hosts.folder / "other" / IMAGES).path(image), stale)
    async with hosts.allocator():
        assert await hosts.read(image) == hosts.fetcher.read(image) == files[image]


async def test_a_transfer_continues_when_the_allocator_is_restarted(hosts):
    image, half_way = hosts.store.add(Random(0).randbytes(20 * CHUNK_BYTES)), trio.Event()
    token = trio.lowlevel.current_trio_token()
    hosts.answering = lambda request: request.offset and token.run_sync_soon(half_way.set)

    async def restart():
        async with hosts.allocator():
            await half_way.wait()
        assert len(hosts.sent) < 20
        async with hosts.allocator():
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart)
        assert await hosts.read(image) == hosts.store.read(image)
        nursery.cancel_scope.cancel()


async def test_missing_and_damaged_images_are_named_and_observers_and_revoked_keys_get_none(hosts):
    image = hosts.store.add(b"whole")
    write_atomically(hosts.store.path(-8), b"damaged")
    kept = (secret := hosts.folder / "keys" / "learner.secret").rename(hosts.folder / "kept")
    revoke_key(secret.parent, "learner")
    kept.rename(secret)
    async with hosts.allocator():
        for asked, role, error, words in (
            (-7, "producer", DataError, "00000007 cannot be read"),
            (-8, "producer", DataError, "00000008 of the allocator is damaged"),
            (image, "observer", DataError, "only producers and the learner"),
            (image, "learner", StreamError, "does not accept the key"),
        ):
            with pytest.raises(error, match=words):
                await hosts.read(asked, role)
    assert not (hosts.folder / "other").exists()


@pytest.mark.parametrize("stopping", [False, True])
def test_the_wait_for_an_allocator_ends_with_the_process_or_in_time(hosts, stopping):
    fetcher = ImageFetcher(hosts.config("other", progress_s=600 if stopping else 0.1), "producer")
    fetcher.stopping = stopping
    with pytest.raises(StreamError, match=r"has not sent image 00000007 within \d s"):
        fetcher.read(-7)


def test_the_allocators_own_folder_is_just_read(hosts):
    image = hosts.store.add(b"here")
    (hosts.folder / "allocator" / "prompts.msgpack").touch()
    assert ImageFetcher(hosts.config("allocator"), "learner").read(image) == b"here"


def test_a_reward_function_gets_the_image_of_its_own_host(hosts):
    columns = encode_columns({"images": [image_reference(str(hosts.store.path(-7)))], "level": 3})
    found = decode_columns(with_local_images(hosts.config("other"), columns, (-7).to_bytes(4, "little", signed=True)))
    assert (found["images"][0].filename, found["level"]) == (f"{hosts.folder}/other/images/00/00000007", 3)
