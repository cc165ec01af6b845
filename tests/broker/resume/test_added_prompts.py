"""A stored state takes further prompts, keeps what it knows, and replays afterwards."""

import lzma
from collections import Counter

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.resume.allowed_changes import read_config
from gvm_stream.broker.storage.spool import Saved
from gvm_stream.config import DataSection
from gvm_stream.config.data import TrainSet
from gvm_stream.stream.metrics import Metrics
from gvm_stream.tasks.data.prompts import set_of
from tests.support import ROOT, killed_runs, scripted_peers
from tests.support.killed_runs import PROMPTS

ADDED = 25


def grown(prompts, name="train"):
    added = tuple(replace(one, id=f"{name}-{100 + n}") for n, one in enumerate(prompts.train[:ADDED]))
    return replace(prompts, train=prompts.train + added, earlier_sizes=(PROMPTS,))


def restored(config, prompts, saved, before=None):
    return Broker(config, {}, prompts, Metrics("allocator"), run="run", now=0, saved=saved, before=before).dispatcher


def killed(name):
    stored = killed_runs.killed(name)
    return Saved(snapshot=stored["snapshot"], journal=stored["journal"])


@pytest.mark.parametrize("name", killed_runs.ALLOCATIONS)
def test_the_estimates_stay_and_the_added_prompts_are_sampled(monkeypatch, name):
    monkeypatch.setattr("gvm_stream.broker.storage.snapshots.REPLAY_S", 1e9)
    config, prompts, saved = killed_runs.config_of(name), killed_runs.prompt_set(labelled=True), killed(name)
    old, new = (restored(config, one, saved).state for one in (prompts, grown(prompts)))
    assert [new.allocator.evidence(one.id) for one in prompts.train] == [
        old.allocator.evidence(one.id) for one in prompts.train
    ]
    assert new.evaluation.state_dict() == old.evaluation.state_dict()
    assert len(new.stops.reasons()) == PROMPTS + ADDED
    killed_runs.train_on(new, 4)
    assert new.allocator.estimates.groups(np.arange(PROMPTS, PROMPTS + ADDED)).any()


@pytest.mark.parametrize("name", ["planned", "refills", "learned", "carried"])
def test_a_later_kill_is_replayed_with_all_prompts(monkeypatch, name):
    monkeypatch.setattr("gvm_stream.broker.storage.snapshots.REPLAY_S", 1e9)
    prompts = [killed_runs.prompt_set(labelled=True)]
    monkeypatch.setattr(scripted_peers, "prompt_set", lambda *_: prompts[-1])
    stage = scripted_peers.Stage(killed_runs.config_of(name))
    learner, _ = killed_runs.Learner(stage), killed_runs.Producer(stage, graded=False)
    stage.play(lambda: len(learner.model) >= 3)
    prompts.append(grown(prompts[0]))
    stage.restart()  # and killed before it has written anything
    stage.restart()
    stage.commit(snapshot=stage.broker.needs_snapshot)
    stage.wait(3)
    stage.play(lambda: len(learner.model) >= 9)
    live, saved = stage.broker.dispatcher.state.allocator, stage.disk.load()
    assert live.committed_steps >= 8
    assert saved.journal
    again = restored(stage.config, prompts[-1], saved).state.allocator
    assert msgspec.msgpack.encode(again.state_dict()) == msgspec.msgpack.encode(live.state_dict())


def test_a_further_set_gets_its_share():
    before, prompts = killed_runs.config_of("planned"), killed_runs.prompt_set(labelled=True)
    sets = {"old": TrainSet(path="train.jsonl", share=1), "new": TrainSet(path="new.jsonl", share=3)}
    config = replace(before, data=DataSection(train_sets=sets))
    state = restored(config, replace(grown(prompts, "train-new"), unnamed_set="old"), killed("planned"), before).state
    pool = state.allocator.prompts
    drawn = Counter(set_of(pool.ids[one]) for _ in range(100) for one in pool.next(4, 0, lambda _: False))
    assert drawn["new"] / drawn.total() == pytest.approx(0.75, abs=0.06)


@pytest.mark.parametrize("file", sorted((ROOT / "tests" / "stored").glob("killed-*")), ids=lambda file: file.name)
def test_a_run_of_an_earlier_release_takes_further_prompts(tmp_path, file):
    stored, *_ = msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), strict=False).values()
    (tmp_path / "config.json").write_bytes(stored["config"])
    prompts = grown(killed_runs.prompt_set(stored["labelled"]))
    saved = Saved(snapshot=stored["snapshot"], journal=stored["journal"])
    state = restored(read_config(tmp_path / "config.json"), prompts, saved).state
    groups = state.allocator.estimates.groups(np.arange(PROMPTS + ADDED)).tolist()
    assert groups == [row[0] for row in stored["counts"]["prompts"]] + [0] * ADDED
    killed_runs.train_on(state, 2)
