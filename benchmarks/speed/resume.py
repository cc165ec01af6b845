"""How long a resume replays at worst, and what snapshots cost a run with many prompts.

A scripted producer and learner drive the real dispatcher and spool, with the adaptive rule and without checkpoints. The
run is then resumed from each of its longest journals: those that a snapshot was about to replace.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import numpy as np
from msgspec.structs import replace
from threadpoolctl import threadpool_limits

from benchmarks.common.report import finish, machine, parser
from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.storage.spool import Changes, Saved
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool
from gvm_stream.stream.metrics import Metrics
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, done, prompt_set, rollout_of

T = TypeVar("T")


def labelled_prompts(count: int) -> PromptSet:
    tokens = np.random.default_rng(0).integers(1000, size=(count, 12), dtype="<i4")
    train = tuple(
        Prompt(id=f"train-{row}", text="", tokens=tokens[row].tobytes(), answer="1", labels=(str(row % 1000),))
        for row in range(count)
    )
    return replace(prompt_set(0), train=train, categories=("kind",))


def train_batch(desk: Desk, peer: Peer, rng: Random, per_report: int) -> None:
    step = desk.state.allocator.committed_steps
    while not (batch := desk.dispatcher.batch(step)):
        rollouts = []
        for order in desk.orders(peer):
            won = rng.random() < int(order.prompt.rpartition("-")[2]) % 10 / 9
            rollout = rollout_of(order, reward=float(won), tokens=rng.randint(2, 9), version=step)
            rollouts.append(replace(rollout, outcome=replace(rollout.outcome, success=won)))
        for first in range(0, len(rollouts), per_report):
            desk.tell(peer, *rollouts[first : first + per_report])
    desk.dispatcher.commit(done(desk.dispatcher.hand_out(batch, 1.0), step + 1), 1.0)
    desk.dispatcher.published(step + 1, step + 1)
    peer.version = step + 1


def cpu_seconds(call: Callable[[], T]) -> tuple[T, float]:
    began = time.process_time()
    return call(), time.process_time() - began


def measure(count: int, args: argparse.Namespace) -> dict[str, Any]:
    sizes = {"rollouts_per_prompt": 2, "min_rollouts": 1} if args.policy == "adaptive" else {"rollouts_per_prompt": 8}
    per_step = args.batch // sizes["rollouts_per_prompt"]
    settings = config(steps=10**6, per_step=per_step, policy=args.policy, max_rollouts=16, **sizes)
    prompts, peer, rng = labelled_prompts(count), producer(slots=256), Random(0)
    desk, saved, batches_s = Desk(settings, prompts=prompts), Saved(snapshot=None, journal=[]), 0.0
    rows = []
    with tempfile.TemporaryDirectory() as folder, closing(SqliteSpool(Path(folder, "spool.sqlite"))) as spool:
        for step in range(1, args.batches + 1):
            batches_s += cpu_seconds(partial(train_batch, desk, peer, rng, args.per_report))[1]
            changes, encode_s = cpu_seconds(partial(desk.dispatcher.take_changes, snapshot=step == args.batches))
            assert changes is not None
            saved.journal.extend(changes.journal)
            if changes.snapshot:
                began = time.perf_counter()
                spool.write(spool.prepare([Changes(snapshot=changes.snapshot)]))
                write_s = time.perf_counter() - began
                resumed, new_s = cpu_seconds(partial(Dispatcher, settings, prompts, Metrics("allocator"), durable=True))
                replay_s = cpu_seconds(partial(resumed.restore, saved, prompts, settings))[1]
                assert resumed.state.allocator.account.tokens == desk.state.allocator.account.tokens
                rows.append((replay_s, new_s, encode_s, write_s))
                saved = Saved(snapshot=changes.snapshot, journal=[])
                del resumed
    _, new_s, encode_s, write_s = np.median(rows, axis=0).round(2).tolist()
    return {
        "prompts": count,
        "batches": args.batches,
        "batches_cpu_s": round(batches_s, 1),
        "snapshots": len(rows),
        "longest_replay_cpu_s": round(max(rows)[0], 2),
        "new_state_cpu_s": new_s,
        "snapshot_mb": round(len(saved.snapshot or b"") / 1e6),
        "snapshot_encode_cpu_s": encode_s,
        "snapshot_write_s": write_s,
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--prompts", default="100000", help="numbers of prompts, with commas")
    arguments.add_argument("--batch", type=int, default=256, help="rollouts in a batch")
    arguments.add_argument("--per-report", type=int, default=4, help="rollouts in a producer's message")
    arguments.add_argument("--policy", default="adaptive")
    arguments.add_argument("--batches", type=int, default=200)
    args = arguments.parse_args()
    with threadpool_limits(1):  # as in the allocator's process
        rows = [measure(int(count), args) for count in args.prompts.split(",")]
    finish({"runs": rows, "machine": machine()}, as_json=args.json)


if __name__ == "__main__":
    main()
