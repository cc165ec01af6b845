"""Weights that stay in the learner's memory, between a real publisher and a producer's real updates and engine."""

import math
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
import trio

from gvm_stream.config.file import parse_config
from gvm_stream.errors import WeightsError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.publishing import gpu_buffer
from gvm_stream.learner.publishing.publisher import Publisher
from gvm_stream.producers.engine_thread import run_engine
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.producers.weight_updates import WeightUpdates
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.weights import cuda_ipc
from gvm_stream.stream.weights.gpu_handle import handle_in, tensors_on_gpu
from gvm_stream.stream.weights.source import AnnouncedFile, WeightsSource
from tests.support.devices import shared_memory_as_gpu
from tests.support.scripted_feed import ScriptedFeed
from tests.support.tiny_models import save_tiny_model

CPU = torch.device("cpu")


class LearnerEnd:
    def __init__(self, config, folder):
        self.config, self.folder, self.feed, self.version = config, folder, ScriptedFeed(), 0
        self.model = load_and_shard(config.model.source, config, Ranks())
        self.start()

    def start(self):
        self.publisher = Publisher(self.config, self.folder, self.model, self.feed.shared(), Ranks())

    def close(self):
        self.publisher.close()

    def publish(self, *, needs_file=False):
        """Every version has other weights, so a canary passes only with its own."""
        self.version += 1
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter.add_(0.05 * torch.randn_like(parameter) * parameter.requires_grad)
        self.publisher.publish(self.version, self.version, needs_file=needs_file)
        self.publisher.wait()
        return self.feed.published[-1].weights


@pytest.fixture
def learner(request, tmp_path, monkeypatch):
    shared_memory_as_gpu(monkeypatch)
    monkeypatch.setattr(gpu_buffer, "JOINED", 1000)
    keys = {"model": {"path": str(save_tiny_model(tmp_path))}, "data": {"train": "-"}}
    keys |= {"producer": {"engine": "transformers"}, "learner": getattr(request, "param", {})}
    with (
        TemporaryDirectory(dir="/dev/shm") as folder,
        closing(LearnerEnd(parse_config(keys, "test"), Path(folder))) as end,
    ):
        yield end


@asynccontextmanager
async def producer(config):
    async def nothing(*_):
        pass

    async def pass_on():
        async for event in events:
            await updates.take(event)

    sizes = {"slots": 2, "max_length": 64, "end_tokens": [1], "kv_policy": "keep", "seed": 0}
    make = partial(TransformersEngine, config.model.source, dtype="float32", device="cpu", **sizes)
    sending, events = trio.open_memory_channel(math.inf)
    source = AnnouncedFile(WeightsSource(config.stream, "test"), self_test=True)
    async with run_engine(make, sending) as engine, trio.open_nursery() as nursery:
        calls = {"ready": nothing, "loaded": nothing, "quarantine": nothing}
        updates = WeightUpdates(config, engine, source, Metrics("producer"), **calls)
        nursery.start_soon(updates.run)
        nursery.start_soon(pass_on)
        yield updates
        nursery.cancel_scope.cancel()


async def until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


async def hand_over(updates, weights):
    """Return whether the weights, which the engine has taken with a right canary, stayed in the learner's memory."""
    updates.want(weights)
    await until(lambda: updates.version == weights.version)
    return handle_in(Path(weights.path)) is not None


@pytest.mark.parametrize("learner", [{}, {"lora_rank": 2}], indirect=True)
async def test_only_versions_that_need_a_file_get_one(learner):
    async with producer(learner.config) as updates:
        needs = [True, False, False, True, False]
        assert [not await hand_over(updates, learner.publish(needs_file=one)) for one in needs] == needs


async def test_a_new_producer_gets_a_file_at_once_and_then_the_handles(learner):
    async with producer(learner.config) as updates:
        updates.want(learner.publish())
        await until(lambda: learner.feed.woken)
        assert learner.publisher.is_file_missing()
        assert [await hand_over(updates, learner.publish()) for _ in range(2)] == [False, True]
        assert not learner.publisher.is_file_missing()


async def test_a_late_engine_skips_the_version_that_was_overwritten(learner):
    async with producer(learner.config) as updates:
        await hand_over(updates, learner.publish(needs_file=True))
        late, newest = learner.publish(), learner.publish()
        updates.want(late)
        await until(lambda: updates._again)
        assert (updates.version, learner.publisher.is_file_missing()) == (1, False)
        assert await hand_over(updates, newest)


async def test_the_handle_of_a_dead_learner_is_not_opened_and_those_of_the_next_are(learner):
    async with producer(learner.config) as updates:
        await hand_over(updates, learner.publish(needs_file=True))
        orphan = learner.publish()
        learner.close()
        updates.want(orphan)
        await until(lambda: updates._again)
        learner.start()
        assert [await hand_over(updates, learner.publish(needs_file=one)) for one in (True, False)] == [False, True]


@pytest.mark.parametrize("fault", ["forbidden", "other GPU", "wrong memory"])
async def test_files_take_over_if_an_engine_cannot_use_the_handle_also_with_a_new_learner(learner, monkeypatch, fault):
    def forbidden(*_):
        raise WeightsError("operation not permitted")

    async with producer(learner.config) as updates:
        await hand_over(updates, learner.publish(needs_file=True))
        on_gpu = learner.publish()
        if fault == "wrong memory":
            learner.publisher._gpu._memory[0][:4000].zero_()
        elif fault == "forbidden":
            monkeypatch.setattr(cuda_ipc, "imported", forbidden)
        else:
            monkeypatch.setattr(cuda_ipc, "identity", lambda device: "another")
        for _ in range(2):
            updates.want(on_gpu)
            await until(learner.publisher.is_file_missing)
            assert [await hand_over(updates, learner.publish()) for _ in range(2)] == [False, False]
            learner.close()
            learner.start()
            on_gpu = learner.publish()


def test_memory_that_an_engine_is_reading_is_not_overwritten(learner):
    with tensors_on_gpu(handle_in(Path(learner.publish().path)), learner.folder, CPU) as weights:
        before = {name: tensor.clone() for name, tensor in weights.items()}
        assert not handle_in(Path(learner.publish().path))
        torch.testing.assert_close(weights, before, atol=0, rtol=0)
    assert handle_in(Path(learner.publish().path))


def test_a_gpu_without_room_for_the_copy_publishes_files(learner, monkeypatch):
    monkeypatch.setattr(gpu_buffer, "_room", lambda device, planned: 100)
    assert not handle_in(Path(learner.publish().path))
