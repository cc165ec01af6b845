"""Producers of one host, with the real weight server: what they fetch, share and leave behind."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
import trio
from msgspec.structs import replace

from gvm_stream.commands.doctor.machine import weights_cache
from gvm_stream.config import StreamSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, WeightsError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.publishing.publisher import Publisher
from gvm_stream.producers.main import main as run_producer
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.weights.checksums import checksum, published_path
from gvm_stream.stream.weights.host_cache import HostCache
from gvm_stream.stream.weights.merger import Merger, _Model
from gvm_stream.stream.weights.sidecar import sidecar
from gvm_stream.stream.weights.source import WeightsSource
from gvm_stream.stream.weights.transfer_times import TransferTimes
from tests.support import weight_traffic
from tests.support.families import save_family
from tests.support.scripted_feed import ScriptedFeed
from tests.support.stream_processes import CONFIG, descendants, free_address, kill
from tests.support.weight_servers import CONTENT, SIZE, served

pytestmark = [pytest.mark.stream, pytest.mark.timeout(300)]


@pytest.fixture
def infos(tmp_path):
    """Four served versions, each with 2 % of its words changed."""
    folder, address, random = tmp_path / "learner", free_address(), np.random.default_rng(0)
    folder.mkdir()
    words, found = np.frombuffer(CONTENT, "<u2").copy(), []
    for version in range(4):
        words[random.integers(0, len(words), len(words) // 50)] += 1
        (path := published_path(folder, version)).write_bytes(words.tobytes())
        unseen = f"/nowhere/{path.name}"
        found.append(WeightsInfo(version=version, path=unseen, size=SIZE, checksum=checksum(path), address=address))
    with served(folder, address):
        yield found


class Host:
    def __init__(self, root):
        self.root, self.transfers = root, []

    def source(self, merger=None, **stream):
        count = lambda form, size: self.transfers.append((form, size))  # noqa: E731
        return closing(WeightsSource(StreamSection(**stream), "p", str(self.root), merger, count))

    @property
    def forms(self):
        return [form for form, _ in self.transfers]

    def files(self):
        return sorted(self.root.glob("*/v*"))


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.stream.weights.transfer_times.NEGLIGIBLE_S", 100)  # also on a busy machine
    return Host(tmp_path / "host")


async def take(source, info):
    async with source.local(info) as path:
        assert checksum(path) == info.checksum


async def test_a_host_fetches_once_for_all_and_then_only_what_changed(infos, host):
    with host.source() as one, host.source() as two, host.source() as three:
        for info in (infos[0], infos[1], infos[3]):
            async with trio.open_nursery() as nursery:
                for source in (one, two, three):
                    nursery.start_soon(take, source, info)
        assert host.forms == ["whole", "delta", "delta"]
        assert host.transfers[0][1] == SIZE > 20 * host.transfers[2][1] > 20 * host.transfers[1][1]
        assert [path.name for path in host.files()] == ["v00000003.safetensors"]
    assert list(host.root.iterdir()) == []


async def test_a_host_whose_deltas_took_longer_than_the_whole_file_fetches_that(infos, host):
    with host.source() as source:
        await take(source, infos[0])
        TransferTimes(host.files()[0].with_name("times.json")).record("delta", 600)
        await take(source, infos[1])
    assert host.forms == ["whole", "whole"]


async def test_a_version_stays_while_a_slow_producer_loads_it(infos, host):
    with host.source() as slow, host.source() as fast:
        async with slow.local(infos[0]) as path:
            await take(fast, infos[1])
            assert checksum(path) == infos[0].checksum
        await take(fast, infos[2])
        assert len(host.files()) == 1


@pytest.mark.parametrize(("version", "forms"), [(1, ["delta", "whole"]), (0, ["whole"])])
async def test_a_damaged_copy_is_replaced_by_the_whole_file(infos, host, version, forms):
    with host.source() as source:
        await take(source, infos[0])
        with host.files()[0].open("r+b") as file:
            file.write(b"damage")
        await take(source, infos[version])
    assert host.forms[1:] == forms


async def test_a_cache_that_is_deleted_is_made_again_and_shared(infos, host):
    with host.source() as one, host.source() as two:
        for info in infos[:2]:
            await take(one, info)
            await take(two, info)
            shutil.rmtree(host.root)
    assert host.forms == ["whole", "whole"]


async def test_a_host_without_the_files_and_without_a_server_is_told_the_key(infos, host):
    with host.source() as source, pytest.raises(WeightsError, match=r"give the learner a stream\.weights_address"):
        await take(source, replace(infos[0], address=""))


async def test_a_server_that_is_killed_comes_back_and_ends_with_the_learner(infos, host, tmp_path):
    info, others = replace(infos[0], address=free_address()), set(descendants(os.getpid()))
    section = msgspec.json.encode(StreamSection(weights_address=info.address)).decode()
    with sidecar("gvm_stream.stream.weights.server", str(tmp_path / "learner"), section), host.source() as source:
        (server,) = set(descendants(os.getpid())) - others
        kill(server)
        await take(source, info)
    assert set(descendants(os.getpid())) == others


@pytest.mark.parametrize("below", ["", "/cache"])
def test_a_cache_that_is_no_folder_is_refused_before_the_producer_starts(tmp_path, below):
    (file := tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=f'producer.weights_cache = "{file}{below}": expected a folder'):
        run_producer(load_config(CONFIG, [f"producer.weights_cache={file}{below}"]))
    assert weights_cache(f"{file}{below}").result == "fail"
    assert weights_cache(f"{tmp_path}/new{below}").result == "ok"


async def test_a_host_whose_version_the_learner_has_deleted_gets_all_bytes(infos, host, tmp_path):
    with host.source() as source:
        await take(source, infos[0])
        published_path(tmp_path / "learner", 0).unlink()
        await take(source, infos[3])
    assert host.transfers[1][1] == SIZE


async def test_what_killed_producers_have_left_is_deleted_and_other_runs_are_not(infos, host):
    left = host.root / f"gvm-weights-{os.getuid()}-0123"
    with closing(HostCache(str(host.root), replace(infos[0], address="tcp://127.0.0.1:1"))) as other:
        left.mkdir()
        (left / "v00000007.safetensors").write_bytes(b"old")
        with host.source() as source:
            await take(source, infos[0])
        assert list(host.root.iterdir()) == [other.folder]


async def test_a_producer_that_stands_still_in_its_turn_is_waited_for_only_so_long(infos, host):
    with closing(HostCache(str(host.root), infos[0])) as frozen, host.source(progress_s=0.2) as source:
        async with frozen.turn(1):
            with pytest.raises(WeightsError, match=r"another process has been fetching weights to .* for 0.2 s"):
                await take(source, infos[0])
        await take(source, infos[0])


async def test_a_cache_that_cannot_be_made_is_named_by_its_key(infos, host):
    host.root.write_text("a file")
    with host.source() as source, pytest.raises(WeightsError, match=f'producer.weights_cache = "{host.root}"'):
        await take(source, infos[0])


class MergerInProcess(Merger):
    """The same merge without its process, whose imports take seconds."""

    async def merge(self, adapter, target):
        _Model(*self._command[-2:]).write(adapter, target)


def published_adapters(folder: Path, family: str, dtype: str, address: str) -> list[WeightsInfo]:
    given = [f"model.path={save_family(family, folder / 'model')}", f"model.dtype={dtype}", "learner.lora_rank=3"]
    config, feed = load_config(CONFIG, [*given, f"stream.weights_address={address}"]), ScriptedFeed()
    model = load_and_shard(config.model.source, config, Ranks())
    with closing(Publisher(config, folder / "learner", model, feed.shared(), Ranks())) as publisher:
        for version in range(2):
            for parameter in filter(lambda parameter: parameter.requires_grad, model.parameters()):
                torch.nn.init.normal_(parameter, std=0.05)
            publisher.publish(version, version)
    return [replace(one.weights, path="/nowhere/weights") for one in feed.published]


@pytest.mark.parametrize(
    ("family", "dtype", "merger"), [("Qwen3-MoE", "bfloat16", Merger), ("Gemma-3", "float32", MergerInProcess)]
)
async def test_of_lora_the_adapter_alone_is_sent_also_to_a_new_host(host, tmp_path, family, dtype, merger):
    address = free_address()
    versions = published_adapters(tmp_path, family, dtype, address)
    with served(tmp_path / "learner", address), host.source(merger(str(tmp_path / "model"), dtype)) as source:
        for info in versions:
            await take(source, info)
    assert host.transfers == [("adapter", info.adapter_size) for info in versions]
    assert versions[0].adapter_size < versions[0].size / 3


@pytest.mark.parametrize(
    ("base", "said", "merger"),
    [("other", "have checksum", MergerInProcess), ("missing", "cannot be added to the base", Merger)],
)
async def test_a_host_without_the_base_model_gets_the_merged_weights(host, tmp_path, caplog, base, said, merger):
    address = free_address()
    versions = published_adapters(tmp_path, "Llama", "bfloat16", address)
    save_family("Llama", tmp_path / "other", seed=1)
    with served(tmp_path / "learner", address), host.source(merger(str(tmp_path / base), "bfloat16")) as source:
        await take(source, versions[0])
    assert host.forms == ["adapter", "whole"]
    assert said in caplog.text


def test_receivers_on_several_hosts_cost_the_learner_a_part_of_one_model():
    given = ["model.dtype=bfloat16", "learner.lr=1e-6", "learner.advantage=raft", "allocation.coefficient=raft"]
    first, *updates = weight_traffic.measure(
        CONFIG, [*given, "run.steps=2", "allocation.prompts_per_step=4"], host_count=2, receivers=2
    )
    assert first["transfers"] == {"whole": 2}
    assert [update["transfers"] for update in updates] == [{"delta": 2}] * 2
    assert all(update["changed_share"] > 0 and update["models_sent"] < 0.2 for update in updates)
