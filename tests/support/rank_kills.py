"""Kills a rank of a learner on two ranks, again and again, and counts how often the run goes on.

The run trains the arithmetic model, with the real processes. Ranks 0 and 1 take turns, and die at a random moment of a
batch. The way `learner` is gvm-stream's own command; `torchrun` has `--max-restarts`, as in the deployment files.
`rollouts_lost` are those that the batches were to have and the learner has not settled.
"""

from __future__ import annotations

import random
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from gvm_stream.common.forks.client import Started
from gvm_stream.config import step_budget
from gvm_stream.config.file import load_config
from tests.support import stream_processes as processes


def trials(way: str, kills: int, folder: Path, *, cold: bool = True) -> dict[str, Any]:
    """Unless they start `cold`, as for a user, the ranks are forks."""
    settings = {"learner__checkpoint_every": "3", "learner__weights_dir": "auto"}
    given = processes.steady(folder, run__steps="1000000", run__restarts=str(kills), learner__ranks="2", **settings)
    common, moments, came_back = [str(processes.CONFIG), *given], random.Random(0), 0
    with ExitStack() as stack:

        def start(verb: str, *launcher: str) -> Started:
            module, *words = *launcher, "gvm_stream", verb, *common
            return stack.enter_context(
                processes.started(words, folder / f"{verb}.log", processes.COLD * cold, module=module)
            )

        head, _ = start("allocator"), start("producer")
        torchrun = ("torch.distributed.run", "--standalone", "--nproc-per-node=2", f"--max-restarts={kills}", "-m")
        parent = start("learner", *torchrun * (way == "torchrun"))
        processes.wait_for_status(given, lambda status: status.step >= 3)
        for number in range(kills):
            time.sleep(moments.uniform(0, 0.5))
            ranks = processes.ranks_of(parent.pid)
            processes.kill(ranks[number % 2])
            assert not processes.gone_within(list(ranks.values()), 60), "a rank has outlived the other"
            step = processes.wait_for_status(given, lambda status: True).step
            processes.wait_for_status(given, lambda status, step=step: status.step >= step + 2)  # type: ignore[misc]
            came_back += 1
        head.send_signal(signal.SIGTERM)
        head.wait(processes.TIMEOUT_S)
    report = processes.report(folder)
    processes.assert_account_sums(report)
    assert [row["step"] for row in report["history"]["steps"]] == list(range(report["steps"]))
    assert report["faults"]["lost_batches"] == report["tokens"]["stale"] == 0
    planned = report["steps"] * step_budget(load_config(processes.CONFIG, [one[2:] for one in given]).allocation)
    return {
        "came_back": came_back,
        "rollouts_lost": planned - report["history"]["steps"][-1]["rollouts"],
        "outcome": report["outcome"],
    }
