"""Runs of scripted peers that are killed in the middle of a batch, with what their allocator has counted until then.

This file works with the code of every stored format, so that each release states its own counts:

    git archive COMMIT gvm_stream tests | tar -x -C FOLDER
    PYTHONPATH=FOLDER python tests/support/killed_runs.py tests/stored/killed-COMMIT.msgpack.xz RUN...
"""

import lzma
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random
from unittest.mock import patch

import msgspec
import numpy as np
from msgspec.structs import replace

peers = import_module("tests.scripted_peers" if find_spec("tests.scripted_peers") else "tests.support.scripted_peers")

PROMPTS, BATCHES, SNAPSHOT = 40, 10, 3
FIXED = {"rollouts_per_prompt": 4, "min_rollouts": 2, "max_rollouts": 12}
ADAPTIVE = {"policy": "adaptive", "rollouts_per_prompt": 2, "min_rollouts": 1, "max_rollouts": 16, "max_lag": 1}
ALLOCATIONS = {
    "planned": FIXED | {"policy": "neyman", "max_lag": 1},
    "rounds": FIXED | {"policy": "neyman", "design": "sequential"},
    "refills": FIXED | {"policy": "dapo"},
    "pilots": FIXED | {"policy": "gvm_two_stage", "rollouts_per_prompt": 11},
    "draws": FIXED | {"policy": "elimination", "options": {"min_signal_groups": 6}},
    "learned": FIXED | {"policy": "elimination", "estimates": "learned"},
    "target": FIXED | {"policy": "neyman", "design": "sequential", "variance_target": 0.7},
    "adaptive": ADAPTIVE,
    "graded": ADAPTIVE,
    "adaptive_target": ADAPTIVE | {"rollouts_per_prompt": 4, "variance_target": 0.7},
    "carried": ADAPTIVE | {"max_lag": 2, "carry_over": True},
}
WITH_SNAPSHOT = ("planned", "learned", "adaptive")
GRADED = ("refills", "draws", "graded")
_prompt_set = peers.prompt_set


def prompt_set(labelled):
    plain = _prompt_set(PROMPTS)
    if not labelled:
        return plain
    train = tuple(replace(one, labels=(str(row % 4),)) for row, one in enumerate(plain.train, 1))
    return replace(plain, train=train, categories=("kind",))


class Learner(peers.Learner):
    def save(self):
        """Without checkpoints, the journal stays long."""


class Producer(peers.Producer):
    """Finishes its orders in a random order. Some fail or get no verdict, and one prompt never gets any."""

    def __init__(self, stage, *, graded):
        super().__init__(stage, "p", slots=12)
        self.graded, self.rng = graded, Random(0)

    def finish(self):
        rng = self.rng
        first = rng.choice(sorted(self.orders))
        self.orders = {first: self.orders[first], **self.orders}
        order, version = self.orders[first]
        row, chance = int(order.prompt.rpartition("-")[2]), rng.random()
        if row == 9 or chance < 0.02:
            return super().finish("failed" if row != 9 and chance < 0.01 else "unscorable")
        won, tokens = rng.random() < (0.05, 0.4, 0.7, 1)[row % 4], rng.randint(2, 9)
        reward = won - 0.02 * tokens * self.graded
        rollout = peers.rollout_of(order, reward=float(reward), tokens=tokens, version=version)
        stated = {"success": won} if hasattr(rollout.outcome, "success") else {}
        return self.report([replace(rollout, outcome=replace(rollout.outcome, **stated))])


def config_of(name):
    return peers.config(steps=90, per_step=6, every=4, **ALLOCATIONS[name])


def killed(name, config=None):
    """Return what a run has stored at the moment of its kill, and its `counts`."""
    config = config or config_of(name)
    labelled = hasattr(_prompt_set(), "categories")
    with patch.object(peers, "prompt_set", lambda *_: prompt_set(labelled)):
        stage = peers.Stage(config)
    learner, producer = Learner(stage), Producer(stage, graded=name in GRADED)
    stage.play(lambda: len(learner.model) >= SNAPSHOT)
    stage.commit(snapshot=name in WITH_SNAPSHOT)
    stage.play(lambda: len(learner.model) >= BATCHES)
    for _ in range(7):
        producer.finish()
        stage.deliver()
    saved = stage.disk.load()
    stored = {"config": msgspec.json.encode(config), "labelled": labelled}
    state = (stage.broker.dispatcher if hasattr(stage.broker, "dispatcher") else stage.broker.work).state
    found = counts(state)
    batches = [stage.disk.batch(step) for step in range(found["counts"]["batches"])]
    return stored | {"snapshot": saved.snapshot, "journal": saved.journal, "batches": batches, **found}


def counts(state):
    """Return what a replay must restore, as plain data. Stored names are those that every release has."""
    saved = state.allocator.state_dict()
    closed, table = saved["visits"]["closed"], np.frombuffer(saved["estimates"]["table"]).reshape(PROMPTS, -1)
    return {
        "counts": {
            "prompts": table[:, 6:9].astype(int).tolist(),  # groups, successes, failures
            "running": [[one.prompt, one.index, one.attempt] for one in state.allocator.ledger.running()],
            "closed": [[group["prompt"], len(group["members"])] for group in closed],
            "tokens": {str(name): count for name, count in state.allocator.account.tokens.items() if count},
            "batches": saved["settled_steps"],
            "evaluations": [[row.step, _mean_reward(row)] for row in state.record.evaluations],
        },
        "coefficients": [group["weight"] * member["coefficient"] for group in closed for member in group["members"]],
    }


def _mean_reward(row):
    """The first releases had it in place of the accuracy."""
    return round(row.accuracy if getattr(row, "reward", None) is None else row.reward, 9)


def train_on(state, batches):
    """Finish the running rollouts of a resumed run, and commit further batches. This is for today's code only."""
    allocator = state.allocator
    for step in range(allocator.committed_steps, allocator.committed_steps + batches):
        while (groups := allocator.batch(step)) is None:
            version = allocator.version
            allocator.ask(100, version)
            assert allocator.ledger.running(), f"batch {step} is stuck"
            for item in allocator.ledger.running():
                outcome = peers.Scored(reward=item.index % 2, tokens=5, seconds=1.0, oldest_version=version)
                allocator.tell(item.rollout_id, item.attempt, outcome)
        trained = [member.rollout_id for group in groups for member in group.members]
        allocator.commit(step, allocator.version + 1, {"trained": trained})
    assert state.conserved


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode({name: killed(name) for name in sys.argv[2:]})))
