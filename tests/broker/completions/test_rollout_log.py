"""The rollouts that a run keeps for people, and `gvm-stream rollouts`, which shows them."""

import argparse
import json

import msgspec
import numpy as np
import pytest
import torch  # noqa: F401  # before transformers, which other tests in this process need with it
import trio
from transformers import AutoTokenizer

from gvm_stream.allocator.types import Unscorable
from gvm_stream.broker.completions.rollout_log import EACH, LoggedRollout, LoggedRound, RolloutLog, read_samples
from gvm_stream.broker.completions.tracking import CompletionTables
from gvm_stream.broker.main import keep_samples
from gvm_stream.commands.rollouts import add_command
from gvm_stream.config import Config, DataSection, ModelSection
from gvm_stream.config.file import load_config, written
from gvm_stream.errors import DataError
from gvm_stream.runner.display.completions import RecentCompletions, completions_table
from gvm_stream.runner.display.terminal import PlainConsole
from gvm_stream.stream.protocol import messages as m
from gvm_stream.tasks.data.prompt_store import load_prompt_set, save_prompt_set
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support import ROOT
from tests.support.plain import plain_settings
from tests.support.scripted_peers import config, ready, rollout_of

MODEL = ROOT / "examples" / "arithmetic" / "model"


def sample(**changes):
    plain = {
        "rollout_id": 1,
        "prompt": "train-1",
        "reward": 1.0,
        "reason": "",
        "length": 2,
        "truncated": False,
        "version": 3,
    }
    return LoggedRollout(**{**plain, "tokens": np.array([5, 6], "<i4").tobytes(), **changes})


# --- choosing and keeping ---


def test_some_rollouts_of_every_batch_and_evaluation_are_kept(tmp_path):
    stage, _, _ = ready(config(steps=2, per_step=3), p=4)
    stage.play()
    files = RolloutLog(tmp_path, 1 << 20)
    files.write(stage.broker.samples.take(stage.broker.dispatcher.state))
    rounds = read_samples(tmp_path)
    assert [(found.step, found.evaluation) for found in rounds] == [(0, True), (0, False), (1, False), (2, True)]
    assert [len(found.samples) for found in rounds] == [EACH] * 4
    for found in rounds:
        for kept in found.samples:
            assert kept.prompt.startswith("heldout" if found.evaluation else "train")
            assert kept.tokens == np.full(3, kept.rollout_id, "<i4").tobytes()
    assert stage.broker.samples.take(stage.broker.dispatcher.state) == []


def test_cut_responses_and_those_without_a_verdict_are_kept_beside_the_others():
    stage, _, (producer,) = ready(config(steps=1, per_step=20), p=60)
    stage.play(until=lambda: stage.broker.dispatcher.state.evaluation.current is None)
    stage.broker.samples.take(stage.broker.dispatcher.state)
    for number in range(30):
        producer.finish("unscorable" if number in (7, 8) else "scored")
    report = producer.to_allocator.pop()
    cut = msgspec.structs.replace(report.rollouts[0].outcome, truncated=True)
    payload = msgspec.msgpack.encode([*msgspec.msgpack.decode(report.rollouts[0].payload)[:3], True])
    rollout = msgspec.structs.replace(report.rollouts[0], outcome=cut, payload=memoryview(payload))
    producer.say(msgspec.structs.replace(report, rollouts=(rollout,)))
    stage.deliver()
    (found,) = stage.broker.samples.take(stage.broker.dispatcher.state)
    assert sum(kept.truncated for kept in found.samples) == 1
    assert [kept.reason for kept in found.samples if kept.reward is None] == ["no verdict"] * 2
    assert len(found.samples) == EACH + 3


def test_the_choice_depends_on_the_seed_alone():
    def works(seed):
        settings = config(steps=1, per_step=20)
        run = msgspec.structs.replace(settings.run, seed=seed)
        stage, _, _ = ready(msgspec.structs.replace(settings, run=run), p=4)
        stage.play()
        return [
            [kept.rollout_id for kept in found.samples]
            for found in stage.broker.samples.take(stage.broker.dispatcher.state)
        ]

    assert works(1) == works(1) != works(2)


def test_the_response_of_a_rollout_without_a_verdict_is_kept_if_it_was_sent():
    stage, _, (producer,) = ready(config(steps=1), p=4)
    stage.deliver()
    (order, _), *_ = producer.orders.values()
    outcome = Unscorable(reason="no verdict", tokens=3, seconds=1.0)
    producer.report([msgspec.structs.replace(rollout_of(order), outcome=outcome)])
    stage.deliver()
    (found,) = stage.broker.samples.take(stage.broker.dispatcher.state)
    assert [len(kept.tokens) for kept in found.samples] == [4 * 3]


def test_an_unusable_rollout_is_not_kept():
    stage, _, (producer,) = ready(config(steps=1), p=4)
    stage.deliver()
    order, _ = next(iter(producer.orders.values()))
    spoilt = m.Rollout(
        rollout_id=order.rollout_id, attempt=order.attempt, outcome=Unscorable(reason="", tokens=-1, seconds=0.0)
    )
    producer.report([spoilt])
    stage.deliver()
    assert stage.broker.samples.take(stage.broker.dispatcher.state) == []


def test_the_oldest_batches_make_room_and_evaluations_stay(tmp_path):
    rounds = [LoggedRound(step=step, evaluation=step == 0, samples=(sample(),)) for step in range(9)]
    size = len(msgspec.msgpack.encode(rounds[1]))
    RolloutLog(tmp_path, 4 * size).write(rounds[:5])
    RolloutLog(tmp_path, 4 * size).write(rounds[5:])
    assert [found.step for found in read_samples(tmp_path)] == [0, 6, 7, 8]


async def test_at_the_end_of_a_run_the_newest_are_written_too(tmp_path):
    stage, _, _ = ready(config(steps=1), p=4)
    stage.play()
    with trio.CancelScope() as end:
        end.cancel()
        await keep_samples(stage.broker, tmp_path)
    assert [(found.step, found.evaluation) for found in read_samples(tmp_path)] == [(0, True), (0, False), (1, True)]


async def test_a_run_continues_if_they_cannot_be_written(tmp_path, caplog):
    stage, _, _ = ready(config(steps=1), p=4)
    (tmp_path / "rollouts").write_text("")
    await keep_samples(stage.broker, tmp_path)
    assert "no more rollouts are kept" in caplog.text


# --- the command ---


@pytest.fixture
def run(tmp_path):
    settings = plain_settings(Config, model=ModelSection(path=str(MODEL)), data=DataSection(train="-"))
    (tmp_path / "config.json").write_bytes(written(settings))
    prompts = tuple(Prompt(id=f"train-{i}", text=f"{i}+1=", tokens=b"", answer=str(i + 1)) for i in range(4))
    save_prompt_set(PromptSet(train=prompts, heldout=(), bad_rows=(), end_tokens=()), tmp_path / "prompts.msgpack")
    return tmp_path


def shown(run, capsys, *arguments):
    parser = argparse.ArgumentParser()
    add_command(parser)
    options = parser.parse_args([str(run), *arguments])
    assert options.command(options, []) == 0
    return capsys.readouterr().out


def keep(run, *rounds):
    RolloutLog(run, 1 << 20).write(
        [LoggedRound(step=step, evaluation=False, samples=samples) for step, samples in enumerate(rounds)]
    )


def test_the_newest_the_worst_the_cut_and_those_of_a_prompt_are_shown(run, capsys):
    keep(run, (sample(reward=0.5), sample(reward=0.0, truncated=True)), (sample(prompt="train-2"), sample(reward=0.25)))

    def rewards(*arguments):
        return [json.loads(line)["reward"] for line in shown(run, capsys, "--json", *arguments).splitlines()]

    assert rewards() == [1.0, 0.25, 0.5, 0.0]
    assert rewards("--worst", "--number=3") == [0.0, 0.25, 0.5]
    assert rewards("--cut") == [0.0]
    assert rewards("--prompt=train-2") == [1.0]
    assert shown(run, capsys, "--prompt=train-3") == "No such rollout has been kept.\n"


def test_a_rollout_is_shown_with_its_prompt_answer_response_and_verdict(run, capsys):
    ids = AutoTokenizer.from_pretrained(MODEL)("1+1=2\n####2")["input_ids"]
    keep(run, (sample(tokens=np.array(ids, "<i4").tobytes(), length=len(ids), truncated=True),))
    assert shown(run, capsys).splitlines() == [
        f"batch 0, train-1: reward 1, {len(ids)} tokens, truncated",
        "  prompt    1+1=",
        "  answer    2",
        "  response  1+1=2",
        "            ####2",
    ]


def test_a_reason_cannot_forge_a_line(run, capsys):
    keep(run, (sample(reward=None, reason="late\nbatch 9\x1b[2J", tokens=b""),))
    first, *rest = shown(run, capsys).splitlines()
    assert first == r"batch 0, train-1: no verdict: late\nbatch 9\u001b[2J, 2 tokens"
    assert rest[-1] == "  response  (only its verdict was kept)"


def test_a_run_of_an_earlier_version_is_told_apart_from_one_that_has_only_begun(run, capsys):
    with pytest.raises(DataError, match="was made by an earlier version"):
        shown(run, capsys)
    keep(run)
    assert shown(run, capsys) == "No such rollout has been kept.\n"


def test_the_parts_of_a_reward_and_its_reason_are_kept():
    stage, _, (producer,) = ready(config(steps=1), p=4)
    stage.deliver()
    producer.finish("scored")
    report = producer.to_allocator.pop()
    rollout = msgspec.structs.replace(report.rollouts[0], parts={"judge": 0.5}, explanation="terse")
    stage.broker.samples.see([rollout], stage.broker.dispatcher.state)
    (found,) = stage.broker.samples.take(stage.broker.dispatcher.state)
    assert [(kept.parts, kept.explanation) for kept in found.samples] == [({"judge": 0.5}, "terse")]


def test_parts_and_reason_are_shown_and_older_files_have_none(run, capsys):
    keep(run, (sample(parts={"judge": 0.5, "length": -2}, explanation="terse\x1b"),))
    assert shown(run, capsys).splitlines()[-2:] == ["  parts     judge 0.5, length -2", r"  reason    terse\u001b"]
    (path,) = (run / "rollouts").iterdir()
    old = msgspec.msgpack.decode(path.read_bytes())
    del old["samples"][0]["parts"], old["samples"][0]["explanation"]
    path.write_bytes(msgspec.msgpack.encode(old))
    assert json.loads(shown(run, capsys, "--json"))["parts"] == {}


# --- during a run ---


def test_the_display_has_a_plain_line_from_the_best_to_the_worst_of_the_newest_batch(run, capsys):
    keep(run, (sample(),), tuple(sample(reward=reward) for reward in (2, 4, 1, 3)), (sample(),))
    recent = RecentCompletions(run, str(MODEL)).read(committed=2)
    recent = [one._replace(question="x" * 99 + "end", response="[red]\x1b\n" * 99) for one in recent]
    PlainConsole(width=80).print(completions_table(recent, 80))
    _, *rows = capsys.readouterr().out.splitlines()
    assert [float(row.split()[0]) for row in rows] == [4, 3, 1]
    assert all(r"end  [red]\u001b [red]" in row for row in rows)


@pytest.mark.parametrize("damaged", [False, True])
async def test_trackers_get_a_table_now_and_then_which_never_ends_the_run(run, damaged, caplog):
    settings = load_config(run / "config.json", [f"--run.dir={run}", '--metrics.trackers=["wandb"]'])
    logged = {}
    tables = CompletionTables(settings, load_prompt_set(run / "prompts.msgpack"), logged.__setitem__)
    await tables.track(1)
    keep(run, (sample(explanation="right", prompt="unknown" if damaged else "train-1"),))
    await tables.track(2)
    await tables.track(3)
    rows = [(step, row["prompt"], row["reason"]) for step, values in logged.items() for row in values["completions"]]
    assert rows == ([] if damaged else [(2, "1+1=", "right")])
    assert caplog.text.count("no more completions") == damaged
