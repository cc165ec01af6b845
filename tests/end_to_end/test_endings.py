"""The table of endings in docs/operating.md, with allocator, learner and producer as separate commands."""

from __future__ import annotations

import re
import resource
import signal
from contextlib import ExitStack

import pytest

from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from tests.support import ROOT
from tests.support.gate import Gate
from tests.support.matrix.full_run import wait_until
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    descendants,
    gone_within,
    report,
    started,
    steady,
    wait_for_status,
)

pytestmark = [pytest.mark.stream, pytest.mark.timeout(2 * TIMEOUT_S)]

ROLES = ("allocator", "learner", "producer")
UNTIL = r"until \d\d:\d\d:\d\d \(\d+ s from now\)"
IMPATIENT = ("--stream.progress_s=8", "--stream.silence_s=3")


class Commands:
    """Unless they are `IMPATIENT`, they wait longer than the test does."""

    def __init__(self, folder, stack):
        self.folder, self._stack, self.all = folder, stack, {}
        self.given = steady(folder, run__steps="100000")
        self.gate = stack.enter_context(Gate(folder))

    def start(self, name, *more):
        words = [name.split()[-1], str(CONFIG), *self.given, *more]
        self.all[name] = self._stack.enter_context(started(words, self.folder / name))
        return self.all[name]

    def start_all(self, *common, **own):
        """Start an impatient side after the other is ready."""
        for role in ROLES if "producer" in own else ROLES[::-1]:
            self.start(role, *common, *own.get(role, ()))
            if own:
                self.says(role, "listens on|waiting for the allocator|error: ")

    def train(self, *common, **own):
        self.start_all(*common, **own)
        self.gate.hold(2)
        self.gate.open()

    def said(self, name):
        return (self.folder / name).read_text()

    def says(self, name, pattern):
        wait_until(lambda: re.search(pattern, self.said(name)) or self.all[name].poll() is not None, [])
        assert re.search(pattern, self.said(name))

    def all_say(self, pattern):
        for role in ROLES:
            self.says(role, pattern)

    def saved(self, role):
        self.all[role].wait(TIMEOUT_S)
        return complete_checkpoints(self.folder / "run" / "checkpoints")[0].step


def finish_beside_other_processes(run):
    run.given.append("--run.steps=3")
    run.start_all()
    run.gate.hold(1)
    other = f"--run.dir={run.folder / 'other'}", "--learner.lr=1e-6"
    refused = [run.start(f"other {role}", *other) for role in ROLES] + [run.start("second learner", "--resume")]
    assert [process.wait(TIMEOUT_S) for process in refused] == [1, 2, 2, 2]
    run.says("other learner", r"it is of another run, .* learner.lr = 1e-6 instead of")
    run.says("second learner", "the run has a learner already")
    run.gate.open()
    assert run.saved("allocator") == 3
    assert report(run.folder)["faults"]["learners_lost"] == 0
    for name, option in (("late producer", "--restarts=10"), ("late learner", "--resume")):
        assert run.start(name, option, "--stream.silence_s=1").wait(TIMEOUT_S) == 0
        run.says(name, "ends: the run in .* has finished")


def stop_allocator(run):
    run.train()
    run.all["allocator"].terminate()
    assert run.saved("allocator") == report(run.folder)["steps"]
    run.all_say("interrupted")
    run.says("allocator", "--resume")


def fail_last_checkpoint(run):
    run.train("--learner.checkpoint_every=100000")
    resource.prlimit(run.all["learner"].pid, resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))
    run.all["allocator"].terminate()
    run.says("allocator", "error: .* File too large")


def fail_learner(run):
    run.gate.open()
    run.start_all("--learner.max_logprob_mismatch=1e-12", "--learner.max_skipped=1")
    run.all_say("1 batches in a row gave no usable gradient")
    run.says("allocator", "error: learner learner cannot continue")
    assert report(run.folder)["outcome"] == "failed"


def fail_reward(run):
    (file := run.folder / "reward.py").write_text("def reward(response):\n    raise KeyError('gold')\n")
    run.gate.open()
    run.start_all(f"--verifier.function={file}:reward")
    run.all_say("KeyError")


def lose(role, number):
    def event(run):
        run.train(allocator=IMPATIENT)
        run.all[role].send_signal(number)
        for other in set(ROLES) - {role}:
            run.says(other, f"waits for a {role} {UNTIL}")
            run.says(other, f"no progress for 8 s.* {role} .* is gone")
        assert number == signal.SIGKILL or run.saved("learner") >= 2

    return event


def kill_allocator(run):
    run.train(learner=IMPATIENT, producer=(*IMPATIENT, "--restarts=10"))
    run.all["allocator"].kill()
    for role in ROLES[1:]:
        run.says(role, f"(?s)is silent.*{UNTIL}.*error: .* it is dead or cut off")
    assert run.saved("learner") >= 2


def start_no_allocator(run):
    run.start("learner", "--stream.progress_s=1")
    run.start("producer", "--stream.progress_s=1", "--restarts=10")
    for role in ROLES[1:]:
        run.says(role, f"(?s)waiting for the allocator at tcp://127.0.0.1:\\d+ {UNTIL}.*no allocator has answered")


def interrupt_the_wait(run):
    for role in ROLES[1:]:
        process = run.start(role)
        run.says(role, "waiting for the allocator")
        process.send_signal(signal.SIGINT)


def give_no_model(run):
    run.start_all(f"--model.path={run.folder}/no/model", "--stream.silence_s=1")
    run.all_say("error: model.path = .*/no/model' leads to no model")


def give_the_learner_no_model(run):
    run.start("allocator")
    run.start("producer")
    wait_for_status(run.given, lambda status: bool(status.peers))
    run.start("learner", f"--model.path={run.folder}/no/model")
    run.all_say("/no/model' leads to no model")


def give_bad_data(run):
    (file := run.folder / "rows.jsonl").write_text("no JSON\n")
    run.start_all(f"--data.train={file}", allocator=())
    run.all_say("error: .*rows.jsonl")


EVENTS = {
    "The run finishes.": finish_beside_other_processes,
    "The allocator gets a signal.": stop_allocator,
    "The checkpoint after that signal fails.": fail_last_checkpoint,
    "The learner has an error that would recur.": fail_learner,
    "The reward always raises an error.": fail_reward,
    "The learner gets a signal.": lose("learner", signal.SIGTERM),
    "The only producer gets a signal.": lose("producer", signal.SIGINT),
    "The learner is killed.": lose("learner", signal.SIGKILL),
    "The allocator is killed.": kill_allocator,
    "No allocator is started.": start_no_allocator,
    "Ctrl-C ends the wait for the allocator.": interrupt_the_wait,
    "The model does not exist.": give_no_model,
    "The model is missing on the learner's host.": give_the_learner_no_model,
    "The data of a new run are refused.": give_bad_data,
}


def documented():
    section = (ROOT / "docs" / "operating.md").read_text().partition("| Event | Allocator | Learner | Producer |")[2]
    rows = [[cell.strip() for cell in line.split("|")[1:5]] for line in section.split("\n\n")[0].splitlines()[2:]]
    return {
        event: {
            role: -signal.SIGKILL if cell == "killed" else int(cell)
            for role, cell in zip(ROLES, cells, strict=True)
            if cell
        }
        for event, *cells in rows
    }


@pytest.mark.parametrize("event", EVENTS | documented())
def test_every_process_learns_why_the_run_ends_and_has_the_documented_status(event, tmp_path):
    with ExitStack() as stack:
        EVENTS[event](run := Commands(tmp_path, stack))
        children = [pid for process in run.all.values() for pid in descendants(process.pid)]
        assert {role: run.all[role].wait(TIMEOUT_S) for role in ROLES if role in run.all} == documented()[event]
        assert gone_within(children, TIMEOUT_S) == []
        assert [name for name in run.all if re.search("Traceback|is restarted", run.said(name))] == []
