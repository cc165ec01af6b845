"""A run of the adaptive rule that leaves a snapshot and a journal.

`python -m tests.support.journalled_run FILE` stores them, with the batch that is complete at the end. With
`--labelled`, the prompts have labels, and some verdicts are missing.
"""

from __future__ import annotations

import lzma
import sys
from pathlib import Path
from random import Random

import msgspec
from msgspec.structs import replace

from gvm_stream.allocator import Unscorable
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, done, prompt_set, rollout_of

CONFIG = config(steps=90, per_step=8, policy="adaptive", rollouts_per_prompt=2, min_rollouts=1, max_rollouts=16)
PROMPTS = prompt_set(60)
LABELLED = replace(
    PROMPTS,
    train=tuple(replace(one, labels=(str(row % 4),)) for row, one in enumerate(PROMPTS.train, 1)),
    categories=("kind",),
)
SNAPSHOT, OUTAGE, ODD_REWARD, BATCHES = 8, 5, 20, 24


def play(prompts=PROMPTS) -> dict[str, object]:
    desk, peer, rng, stored = Desk(CONFIG, prompts=prompts), producer(), Random(0), {"journal": []}
    missing = [Unscorable(reason="no verdict", tokens=5, seconds=1.0)] * (prompts is LABELLED)
    for step in range(BATCHES + 1):
        while not (batch := desk.dispatcher.batch(step)):
            for order in desk.orders(peer):
                won = rng.random() < (0, 0.5, 1, 1)[int(order.prompt.rpartition("-")[2]) % 4]
                rollout = rollout_of(order, reward=won or -0.1 * (step == ODD_REWARD), tokens=5 - 2 * won, version=step)
                outcome = missing.pop() if missing and step == OUTAGE else _with_norm(rollout.outcome, rng)
                desk.tell(peer, replace(rollout, outcome=outcome))
        if step < BATCHES:
            desk.dispatcher.commit(done(desk.dispatcher.hand_out(batch, 1.0), step + 1), 1.0)
            desk.dispatcher.published(step + 1, step + 1)
            peer.version = step + 1
        changes = desk.dispatcher.take_changes(snapshot=step == SNAPSHOT)
        stored["journal"] += changes.journal
        if changes.snapshot:
            stored = {"snapshot": changes.snapshot, "journal": []}
    return stored | {"batch": desk.state.allocator.batch(BATCHES)}


def _with_norm(outcome, rng):
    return replace(outcome, reward=float(outcome.reward), grad_sq_norm=outcome.tokens * rng.random())


if __name__ == "__main__":
    played = play(LABELLED if "--labelled" in sys.argv else PROMPTS)
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(played)))
