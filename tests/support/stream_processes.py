"""Helpers of the tests that run the real processes: start, watch, find and kill them."""

from __future__ import annotations

import atexit
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio

from gvm_stream.common.forks.client import Started
from gvm_stream.config.file import load_config
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.messages import Status
from tests.support import ROOT, gate
from tests.support.forks import descendants, forked, kill
from tests.support.ports import reserved_port

CONFIG = ROOT / "examples" / "arithmetic_groups.toml"
TIMEOUT_S = 180
BATCH = 16
"""Rollouts in a batch of `overrides`."""
COLD = ("env",)
"""The wrapper for a new Python, whose run has a fork server of its own."""


def free_address() -> str:
    return f"tcp://127.0.0.1:{reserved_port()}"


@cache
def few_rows(split: str) -> str:
    lines = (CONFIG.parent / "arithmetic" / f"{split}.jsonl").read_bytes().splitlines(keepends=True)
    atexit.register((folder := TemporaryDirectory(prefix="gvm-rows-")).cleanup)
    (path := Path(folder.name, f"{split}.jsonl")).write_bytes(b"".join(lines[:100]))
    return str(path)


def overrides(folder: Path, **settings: str) -> list[str]:
    """A small run of the arithmetic example in `folder`, changed by section__key=value."""
    small = {
        "run__dir": str(folder / "run"),
        "stream__address": free_address(),
        "metrics__port": "0",
        "data__train": few_rows("train"),
        "data__heldout": few_rows("heldout"),
        "allocation__prompts_per_step": "4",
        "allocation__rollouts_per_prompt": "4",
        "eval__prompts": "8",
        "eval__samples": "1",
        "eval__every_steps": "0",
        "stream__heartbeat_s": "0.2",
        "stream__silence_s": "30",
        **settings,
    }
    return [f"--{key.replace('__', '.')}={value}" for key, value in small.items()]


def steady(folder: Path, **settings: str) -> list[str]:
    """`overrides` with short responses whose rewards differ, so that every batch makes a policy version."""
    reward = {"verifier__kind": "python", "verifier__function": f"{ROOT}/tests/support/checksum_reward.py:checksum"}
    reward |= {"verifier__overlong__mode": "score", "verifier__success_threshold": "0.5"}
    return overrides(folder, **reward | {"sampling__max_tokens": "12", "sampling__temperature": "2"} | settings)


@contextmanager
def started(
    arguments: list[str], output: Path, wrapper: tuple[str, ...] = (), *, module: str = "gvm_stream", **options
) -> Iterator[Started]:
    """`gvm-stream ARGUMENTS`, output in a file; whatever of it is left at the end of the block is killed.

    It is a fork with the `options` of `forked`, unless there is a `wrapper`: a command that runs it, as `nice` does.
    """
    words = ["-m", module, *arguments]
    with output.open("wb") as out:
        if wrapper:
            command, environment = [*wrapper, sys.executable, *words], {**os.environ, "COLUMNS": "200"}
            running = subprocess.Popen(command, stdout=out, stderr=out, cwd=ROOT, env=environment)
        else:
            running = forked(words, out, out, COLUMNS=200, **{gate.VARIABLE: output.parent}, **options)
        with running as process:
            try:
                yield process
            except Exception as error:
                error.add_note(f"exit code {process.poll()}, output:\n{output.read_text(errors='replace')[-3000:]}")
                raise
            finally:
                for pid in [process.pid, *descendants(process.pid)]:
                    kill(pid)


def find(pid: int, verb: str) -> int:
    """The child of a supervisor that runs `gvm-stream VERB`."""
    for child in descendants(pid):
        with suppress(OSError):  # it has just ended
            if verb in Path(f"/proc/{child}/cmdline").read_text().split("\0"):
                return child
    raise AssertionError(f"no {verb} among the children of {pid}")


def ranks_of(pid: int) -> dict[int, int]:
    """The process ids of the ranks below a process, by rank. A forked one has its rank as its name."""
    found: dict[int, int] = {}
    for child in descendants(pid):
        with suppress(OSError):
            text = "\0".join(Path(f"/proc/{child}/{file}").read_text() for file in ("comm", "environ"))
            if rank := re.search(r"\bRANK=(\d+)", text):
                found.setdefault(int(rank[1]), child)
    return found


def wait_for_children(pid: int, count: int) -> None:
    """Wait until a process has so many descendants."""
    deadline = time.monotonic() + TIMEOUT_S
    while len(descendants(pid)) < count:
        assert time.monotonic() < deadline, f"process {pid} has {len(descendants(pid))} descendants"
        time.sleep(0.05)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def gone_within(pids: list[int], seconds: float) -> list[int]:
    """Those of `pids` still there after waiting for them up to `seconds`."""
    deadline = time.monotonic() + seconds
    while (left := [pid for pid in pids if alive(pid)]) and time.monotonic() < deadline:
        time.sleep(0.05)
    return left


def wait_for_status(given: list[str], enough: Callable[[Status], bool]) -> Status:
    """Watch a run as an observer until its status is `enough`."""
    config = load_config(CONFIG, given)

    async def watch() -> Status:
        async with open_link(
            config.stream, role="observer", name="test", shared_config={}, timeout_s=TIMEOUT_S
        ) as link:
            with trio.fail_after(TIMEOUT_S):
                while not enough(status := await link.status()):  # noqa: ASYNC110 (another process: no event to wait for)
                    await trio.sleep(0.05)
            return status

    return trio.run(watch)


def kill_all(pid: int) -> None:
    """Kill a process with all that it has started, and wait for their ends."""
    for one in (everyone := [pid, *descendants(pid)]):
        kill(one)
    assert gone_within(everyone, TIMEOUT_S) == []


def report(folder: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((folder / "run" / "report.json").read_text())
    return content


def assert_account_sums(content: dict[str, Any]) -> None:
    """Every generated token has one fate, every attempt one end, and the engines' own counters agree. Only a run that
    can go on still has rollouts to train on."""
    tokens = dict(content["tokens"])
    generated = tokens.pop("generated")
    assert generated == sum(tokens.values())
    assert content["outcome"] == "interrupted" or tokens["pending"] == 0
    assert content["ledger_conserved"]
    assert content["engine_tokens_unaccounted"] == 0
    attempts = dict(content["attempts"])
    attempts.pop("duplicates", 0)  # outcomes that had been reported before
    assert attempts.pop("issued") == sum(attempts.values())
