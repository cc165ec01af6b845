"""Checks on real responses that reward functions give in a run what they give in the script that has started it.

A script may register or configure anything in a library, which other processes know nothing of. A fork of the script
has all of that, and calls the functions without changing the script's variables.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

import msgspec
import numpy as np
from msgspec.structs import replace

from gvm_stream.broker.completions.rollout_log import LoggedRollout, read_samples
from gvm_stream.broker.completions.text import decoder
from gvm_stream.config import Config, VerifierSection
from gvm_stream.config.printing import shortened
from gvm_stream.config.verifier import functions_of
from gvm_stream.errors import GvmStreamError, plain
from gvm_stream.stream.protocol.image_client import with_local_images
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.frames import frame, read_frame
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

RESPONSES = 16
TIMEOUT_S = 5.0
"""Seconds for one response, after which the check is given up. Threads and GPUs do not work in a fork."""


@contextmanager
def script_check(keys: Mapping[str, object]) -> Iterator[Callable[[Config], str] | None]:
    """Give a function that returns a warning about the rewards of a run so far, or an empty string."""
    if sys.platform != "linux" or not (keys.get("verifier.function") or keys.get("verifier.functions")):
        yield None
        return
    (ours, theirs), pid = socket.socketpair(), -1
    quiet = {"TOKENIZERS_PARALLELISM": "false"}
    with suppress(OSError), patch.dict(os.environ, quiet), warnings.catch_warnings(action="ignore"):
        if not (pid := os.fork()):
            ours.close()
            _serve(theirs)
    theirs.close()
    ours.settimeout(TIMEOUT_S)
    try:
        yield partial(_check, ours)
    finally:
        ours.close()
        if pid > 0:
            for end in (os.kill, os.killpg):
                with suppress(ProcessLookupError):
                    end(pid, signal.SIGKILL)
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _serve(script: socket.socket) -> None:
    """Judge responses until the connection is closed, and end the process."""
    try:
        os.setsid()
        sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115
        for descriptor in (1, 2):
            os.dup2(sys.stdout.fileno(), descriptor)
        requests = script.makefile("rb")
        while content := read_frame(requests):
            settings, item = msgspec.msgpack.decode(content, type=tuple[VerifierSection, VerifyItem])
            script.sendall(frame(_reward(judge(settings, item))))
    finally:
        os._exit(0)


def _check(fork: socket.socket, config: Config) -> str:
    differing = []
    with fork, suppress(GvmStreamError, OSError, msgspec.DecodeError):
        logged = [*_logged(config)][-RESPONSES:]
        for name, (path, _) in functions_of(config.verifier).items():
            settings = replace(
                config.verifier, kind="python", function=path, functions={}, weights={}, success="", workers=1
            )
            if found := _difference(fork, settings, [(item, one.parts.get(name, one.reward)) for item, one in logged]):
                differing.append(
                    f"warning: the reward {name} gives other values in the run than in your script: {found}. What the "
                    "script sets or registers in a library does not reach other processes; do that inside the function"
                )
    return "\n".join(differing)


def _difference(
    fork: socket.socket, settings: VerifierSection, logged: Sequence[tuple[VerifyItem, float | None]]
) -> str:
    """Return an example of a difference. A logged reward is only a hint, since it may depend on chance, on its group or
    on the time. A difference counts if the script and a new worker each give the same values twice."""
    items = [item for item, _ in logged]

    def in_script(item: VerifyItem) -> float | None:
        fork.sendall(frame((settings, item)))
        with fork.makefile("rb") as replies:
            reward: float | None = msgspec.msgpack.decode(read_frame(replies) or b"")
        return reward

    expected = [*map(in_script, items)]
    if not any(_differs(own, reward) for own, (_, reward) in zip(expected, logged, strict=True)):
        return ""
    with BlockingVerifier(settings) as verifier:
        found, again = ([*map(_reward, verifier.verify(items))] for _ in range(2))
    repeatable = found == again and expected == [*map(in_script, items)]
    for item, own, reward in zip(items, expected, found, strict=True) if repeatable else ():
        if _differs(own, reward):
            given = "an error" if reward is None else f"{reward:g}"
            return f"{given} instead of {own:g} for {plain(shortened(repr(item.response)))} ({item.prompt})"
    return ""


def _differs(in_script: float | None, in_run: float | None) -> bool:
    return in_script is not None and (in_run is None or not math.isclose(in_script, in_run, rel_tol=1e-4, abs_tol=1e-6))


def _reward(verdict: Verdict) -> float | None:
    return verdict.reward if isinstance(verdict, VerdictScored) else None


def _logged(config: Config) -> Iterator[tuple[VerifyItem, LoggedRollout]]:
    """Yield the newest rollouts that the functions have judged."""
    run = Path(config.run.dir)
    prepared, decode = load_prompt_set(run / "prompts.msgpack"), decoder(config.model.source, special_tokens=False)
    prompts = {
        prompt.id: prompt for prompt in (*prepared.train, *prepared.heldout) if prompt.verifier in ("", "python")
    }
    for kept in read_samples(run)[-RESPONSES:]:
        for one in kept.samples:
            if (prompt := prompts.get(one.prompt)) and (not one.truncated or config.verifier.overlong.mode == "score"):
                ids = [token for token in np.frombuffer(one.tokens, "<i4").tolist() if token >= 0]
                item = VerifyItem(
                    answer=prompt.answer,
                    response=decode(ids),
                    prompt=prompt.id,
                    question=prompt.text,
                    columns=with_local_images(config, prompt.columns, prompt.tokens),
                    tokens=len(ids),
                    token_ids=ids,
                    max_tokens=config.sampling.max_tokens,
                    step=kept.step,
                    max_steps=config.run.steps,
                )
                yield item, one
