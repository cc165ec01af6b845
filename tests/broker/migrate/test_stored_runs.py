"""What released versions have written opens whole.

`stored/run-1b29820.tar.xz` is the allocator's folder and the prompts of a run of 1b29820, begun, interrupted in order,
resumed, and killed after batch 12: a snapshot and a journal after it. A new format version gets a run of its own.
`stored/adaptive-0c76aed3.msgpack.xz` is what `support/journalled_run.py` stores at that commit, and
`adaptive-0a835b18.msgpack.xz` likewise with `--labelled`. `killed-COMMIT.msgpack.xz` has the runs of
`support/killed_runs.py`, with the counts of that commit's own allocator. `batches-COMMIT.msgpack.xz` has those whose
plans may depend on rounding again, with their stored batches.
"""

from __future__ import annotations

import lzma
import subprocess
from collections import Counter
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from gvm_stream.allocator.objectives import Own, Power
from gvm_stream.allocator.types import ClosedGroup, Scored
from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.migrate.journal import OldDecider
from gvm_stream.broker.migrate.journal import revision_of as revision_in
from gvm_stream.broker.resume.allowed_changes import read_config
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import REVISION, CheckpointsAdvanced, Upgraded, encode_entry
from gvm_stream.broker.storage.spool import Changes, Saved
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool, batches_in, read_copy
from gvm_stream.config import (
    AllocationSection,
    Config,
    DataSection,
    EvalSection,
    ModelSection,
    RunSection,
    SamplingSection,
)
from gvm_stream.errors import StreamError
from gvm_stream.stream.metrics import Metrics
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from tests.support import ROOT, journalled_run, killed_runs
from tests.support.allocator_host import run_steps, scored
from tests.support.plain import plain_settings

STORED = ROOT / "tests" / "stored"
SETTLED = 14
EVALUATIONS = [(0, 0.6), (4, 0.6), (8, 0.7), (12, 0.5)]


@pytest.fixture
def run(tmp_path: Path) -> Path:
    subprocess.run(["tar", "-xJf", STORED / "run-1b29820.tar.xz", "-C", tmp_path], check=True)
    return tmp_path


def test_a_run_of_the_first_release_continues_whole(run: Path) -> None:
    prompts = load_prompt_set(run / "prompts.msgpack")
    config = plain_settings(
        Config,
        run=plain_settings(RunSection, steps=40),
        model=ModelSection(path="-"),
        data=DataSection(train="-"),
        sampling=SamplingSection(max_tokens=40),
        allocation=plain_settings(
            AllocationSection, policy="neyman", prompts_per_step=4, rollouts_per_prompt=4, min_rollouts=2
        ),
        eval=plain_settings(EvalSection, prompts=10, samples=2, every_steps=4),
    )
    lengths = [len(prompt.tokens) // 4 for prompt in prompts.train]
    heldout = [prompt.id for prompt in prompts.heldout[:10]]
    state = RunState(config, [prompt.id for prompt in prompts.train], heldout, lengths)
    kept = batches_in(run / "allocator" / "spool.sqlite")
    assert kept is not None
    assert kept[0] == SETTLED
    with closing(SqliteSpool(run / "allocator" / "spool.sqlite")) as spool:
        saved = spool.load()
        assert saved.snapshot is not None
        assert saved.journal
        assert saved.lost_batches == 0
        recover(state, saved.snapshot, saved.journal)
        settled = state.allocator.committed_steps
        batch = state.allocator.batch(settled)
        if batch is not None:  # complete, not trained on yet
            works = {member.rollout_id for group in batch for member in group.members}
            assert works <= spool.rollouts(settled).keys()
        assert spool.batch(settled - 1) is not None
    assert settled == SETTLED
    assert state.conserved
    assert [(row.step, row.accuracy) for row in state.record.evaluations] == EVALUATIONS
    assert [row.step for row in state.record.steps] == list(range(settled))
    state.apply_asked("producer", 100, 1000)
    running = state.allocator.ledger.running()
    assert running
    for item in running:
        state.allocator.tell(
            item.rollout_id, item.attempt, Scored(reward=1.0, tokens=9, seconds=0.0, oldest_version=item.min_version)
        )
    assert state.allocator.batch(settled) is not None


def stored_run(release):
    return msgspec.msgpack.decode(lzma.decompress((STORED / f"adaptive-{release}.msgpack.xz").read_bytes()))


def replayed_to_its_batch(stored, prompts):
    recover(state := initial_state(journalled_run.CONFIG, prompts), stored["snapshot"], stored["journal"])
    written, replayed = (
        msgspec.convert(stored["batch"], list[ClosedGroup]),
        state.allocator.batch(journalled_run.BATCHES),
    )

    def coefficients(groups):
        return [group.weight * member.coefficient for group in groups for member in group.members]

    def stops(groups):
        return [(group.prompt, len(group.members), group.stop, group.variance_ratio) for group in groups]

    assert stops(replayed) == stops(written)
    assert coefficients(replayed) == pytest.approx(coefficients(written))
    return state, replayed


def test_a_journal_of_the_second_adaptive_rule_gives_its_batch_and_the_run_goes_on_with_the_present_rule() -> None:
    state, _ = replayed_to_its_batch(stored_run("0a835b18"), journalled_run.LABELLED)
    run_steps(state.allocator, 25, lambda item: scored(int(item.prompt[-1]) % 2, version=item.step))
    assert state.allocator.planner.objective == Power(a=0.5)
    assert state.allocator.estimates.population.calibrated


def test_a_journal_gives_its_batch_under_a_rule_that_would_plan_otherwise(monkeypatch) -> None:
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(journalled_run.play(journalled_run.LABELLED)))
    plan_otherwise(monkeypatch)
    state, _ = replayed_to_its_batch(stored, journalled_run.LABELLED)
    assert state.allocator.planner.curriculum_strength == 0


def plan_otherwise(monkeypatch):
    monkeypatch.setattr("gvm_stream.allocator.adaptive.planner.OBJECTIVE", Own())
    monkeypatch.setattr("gvm_stream.allocator.adaptive.curriculum.STRENGTH_GAINS", (100, 200))


def test_a_journal_of_the_first_adaptive_rule_gives_its_batch_and_the_run_goes_on_with_the_present_rule() -> None:
    state, replayed = replayed_to_its_batch(stored_run("0c76aed3"), journalled_run.PROMPTS)
    assert min(len(group.members) for group in replayed) == 2  # the odd reward has ended groups of one
    later = run_steps(state.allocator, 60, lambda item: scored(int(item.prompt[-1]) % 2, version=item.step))
    assert min(len(group.members) for batch in later[-10:] for group in batch) == 1


def stored_runs(kind):
    return {
        f"{path.name.removeprefix(f'{kind}-').removesuffix('.msgpack.xz')}-{name}": stored
        for path in sorted(STORED.glob(f"{kind}-*.msgpack.xz"))
        for name, stored in msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), strict=False).items()
    }


KILLED, WITH_BATCHES = stored_runs("killed"), stored_runs("batches")


def resumed(stored, folder, saved):
    (folder / "config.json").write_bytes(stored["config"])
    config, prompts = read_config(folder / "config.json"), killed_runs.prompt_set(stored["labelled"])
    dispatcher = Dispatcher(config, prompts, Metrics("allocator"), durable=True)
    dispatcher.restore(saved, prompts, config)
    return dispatcher


def revision_of(stored):
    return revision_in(stored["snapshot"] and msgspec.msgpack.decode(stored["snapshot"]), stored["journal"])


def saved_of(stored, oldest=0):
    """Return what the spool has if every checkpoint includes the batches before `oldest`."""
    journal = stored["journal"] + [encode_entry(CheckpointsAdvanced(oldest))] * bool(oldest)
    batches = dict(list(enumerate(stored.get("batches", ())))[oldest:])
    return Saved(snapshot=stored["snapshot"], journal=journal, batches=batches)


def outcomes_in(batches):
    """Return the numbers of groups, successes and failures of each prompt, as `killed_runs.counts` has them."""
    found = [[0, 0, 0] for _ in range(killed_runs.PROMPTS)]
    position = {prompt.id: i for i, prompt in enumerate(killed_runs.prompt_set(labelled=False).train)}
    for group in (group for batch in batches for group in msgspec.msgpack.decode(batch)["groups"]):
        won = Counter(
            one["reward"] >= 0.5 if one.get("success") is None else one["success"] for one in group["rollouts"]
        )
        row = found[position[group["prompt"]]]
        row[:] = row[0] + 1, row[1] + won[True], row[2] + won[False]
    return found


def check_went_on_from_batches(state, stored, oldest=0):
    """Every prompt has the results of its stored batches, and none that the release did not give it."""
    found, written = killed_runs.counts(state)["counts"], stored["counts"]
    for rows in zip(outcomes_in(stored["batches"][oldest:]), found["prompts"], written["prompts"], strict=True):
        assert all(least <= count <= most for least, count, most in zip(*rows, strict=True))
    assert (found["batches"], found["evaluations"]) == (written["batches"], written["evaluations"])
    assert found["tokens"]["trained"] == written["tokens"]["trained"]
    assert sum(found["tokens"].values()) == sum(written["tokens"].values())
    assert found["running"] == found["closed"] == []
    assert state.conserved


@pytest.mark.parametrize("name", KILLED)
def test_a_killed_run_has_the_counts_of_the_release_that_wrote_it_and_goes_on(name, tmp_path) -> None:
    stored = WITH_BATCHES.get(name, KILLED[name])
    dispatcher = resumed(stored, tmp_path, saved_of(stored))
    found = killed_runs.counts(dispatcher.state)
    if found["counts"]["running"] or not dispatcher.state.allocator.settings.learns:
        assert found["counts"] == stored["counts"]
        assert found["coefficients"] == pytest.approx(stored["coefficients"])
    else:  # this processor rounds otherwise
        check_went_on_from_batches(dispatcher.state, stored)

    snapshot = dispatcher.take_changes().snapshot
    assert (snapshot is not None) == (revision_of(stored) < REVISION)
    if snapshot:
        assert msgspec.msgpack.decode(snapshot)["revision"] == REVISION
        again = resumed(stored, tmp_path, Saved(snapshot=snapshot, journal=[]))
        assert killed_runs.counts(again.state) == found
    killed_runs.train_on(dispatcher.state, 3)


def swap_prompts(monkeypatch, step):
    """Let the replay give two groups of a batch each other's prompt, as rounding does with a tie. It is the first
    batch from `step` on that the replay plans, since a snapshot may hold the plan of that one."""
    plan_batch, later = OldDecider.plan_batch, []

    def swapped(self, prompts, number, *arguments):
        planned = plan_batch(self, prompts, number, *arguments)
        if number >= step:
            later.append(number)
        if number in later[:1] and len(planned) > 1:
            first, last = planned[0], planned[-1]
            planned[0], planned[-1] = first._replace(prompt=last.prompt), last._replace(prompt=first.prompt)
        return planned

    monkeypatch.setattr(OldDecider, "plan_batch", swapped)


@pytest.mark.parametrize(("step", "oldest"), [(4, 0), (5, 0), (8, 6), (5, 7), (5, 10)])
@pytest.mark.parametrize("name", ["0a835b18-graded", "0a835b18-adaptive", "0c76aed3-carried", "569f97a-learned"])
def test_a_replay_that_plans_otherwise_goes_on_from_the_stored_batches(
    name, step, oldest, monkeypatch, tmp_path
) -> None:
    stored = WITH_BATCHES[name]
    swap_prompts(monkeypatch, step)
    dispatcher = resumed(stored, tmp_path, saved_of(stored, oldest))
    check_went_on_from_batches(dispatcher.state, stored, oldest)

    again = resumed(stored, tmp_path, Saved(snapshot=dispatcher.take_changes().snapshot, journal=[])).state
    used = {
        one["work"] for group in msgspec.msgpack.decode(stored["batches"][-1])["groups"] for one in group["rollouts"]
    }
    assert min(item.rollout_id for item in again.allocator.ask(4, again.allocator.version)) > max(used)
    killed_runs.train_on(again, 2)


def test_a_spool_gives_its_batches_with_an_old_journal_only(tmp_path) -> None:
    stored, path = WITH_BATCHES["0a835b18-graded"], tmp_path / "spool.sqlite"
    batches = dict(enumerate(stored["batches"]))
    with closing(SqliteSpool(path)) as spool:
        spool.write(spool.prepare([Changes(journal=stored["journal"], committed=list(batches.items()))]))
        assert spool.load().batches == read_copy(path).batches == batches
        upgraded = resumed(stored, tmp_path, spool.load()).take_changes()
        spool.write(spool.prepare([upgraded, Changes(journal=[encode_entry(CheckpointsAdvanced(0))])]))
        assert spool.load().batches == {}


def test_the_plans_in_a_journal_of_revision_6_count_and_not_those_of_the_rule(monkeypatch, tmp_path) -> None:
    stored = KILLED["2411fc60-graded"]
    plan_otherwise(monkeypatch)
    dispatcher = resumed(stored, tmp_path, Saved(snapshot=stored["snapshot"], journal=stored["journal"]))
    assert killed_runs.counts(dispatcher.state)["counts"] == stored["counts"]


def test_there_are_stored_runs_of_every_released_revision_and_of_the_present_one() -> None:
    assert {revision_of(stored) for stored in KILLED.values()} == {0, 1, *range(4, REVISION + 1)}


@pytest.mark.parametrize("snapshot", [None, msgspec.msgpack.encode({"revision": REVISION + 1})])
def test_a_journal_of_a_later_version_is_refused(snapshot) -> None:
    state = initial_state(journalled_run.CONFIG, journalled_run.PROMPTS)
    with pytest.raises(StreamError, match=f"the journal has revision {REVISION + 1}, expected at most {REVISION}"):
        recover(state, snapshot, [encode_entry(Upgraded(REVISION + 1))])
