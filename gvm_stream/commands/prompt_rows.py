"""Statistics of each training prompt, read from a run directory."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator.monitoring.census import shown_states
from gvm_stream.allocator.selection.states import STATES
from gvm_stream.broker.history.suspects import suspects
from gvm_stream.broker.resume.allowed_changes import SPOOL, read_config
from gvm_stream.broker.resume.recovery import initial_state, restore
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.sqlite_spool import read_copy
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet


class PromptRow(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    state: str
    """One of `STATES`, or `quarantined`."""
    pass_rate: float
    """Posterior mean of the acceptance rate."""
    strength: float
    """Effective number of rollouts behind the estimate."""
    visits: int
    successes: int
    failures: int
    tokens: float
    """Expected tokens of a rollout."""
    energy: float
    """Expected squared gradient norm of an accepted rollout."""
    rejected_answer: str | None
    """Most frequent rejected answer, as the verifier extracted it."""
    rejected_count: int
    answer: str
    prompt: str
    stop_reason: str = ""
    """Why its newest group has stopped."""
    check: str | None = None
    """Why to check the row: one of `suspects.CAUSES`, or None."""
    why: str = ""
    """The evidence for that, in words."""


def read_state(run: Path) -> tuple[RunState, PromptSet]:
    """Return the allocator's state and the prompts of a run, which may still be running. Raise DataError if the
    directory has no state of a run, and StreamError if that is damaged."""
    config = read_config(run / "config.json")
    if config is None:
        raise DataError(f"{run} is not the directory of a run: it has no config.json that can be read")
    if not (run / SPOOL).exists():
        raise DataError(f"{run} has no {SPOOL}: the run has not begun, or keeps no state (stream.spool = false)")
    prompts, saved = load_prompt_set(run / "prompts.msgpack"), read_copy(run / SPOOL)
    state = initial_state(config, prompts)
    restore(state, saved, prompts)
    return state, prompts


def read_prompt_rows(run: Path) -> list[PromptRow]:
    """Return a row for each training prompt of a run: first those to check, then the others by their estimates, and
    last those that were not sampled. Raise the errors of `read_state`."""
    state, prompts = read_state(run)
    allocator, positions, version = state.allocator, np.arange(len(prompts.train)), max(state.newest_version, 0)
    stats = allocator.planner.prompt_stats(positions, version)
    states = shown_states(allocator.planner, positions, version)
    a, b = stats.posterior.matched()
    rows, reasons = [], state.stops.reasons()
    for i, prompt in enumerate(prompts.train):
        successes, failures = allocator.evidence(prompt.id)
        rejected, count = state.rejected.most_frequent(prompt.id)
        rows.append(
            PromptRow(
                id=prompt.id,
                state="quarantined" if i in allocator.prompts.quarantined else STATES[states[i]],
                pass_rate=round(float(a[i] / (a[i] + b[i])), 4),
                strength=round(float(a[i] + b[i]), 2),
                visits=int(stats.groups[i]),
                successes=successes,
                failures=failures,
                tokens=round(float(stats.cost[i]), 1),
                energy=float(f"{stats.grad_sq_norm_success[i]:.4g}"),
                rejected_answer=rejected,
                rejected_count=count,
                answer=prompt.answer,
                prompt=prompt.text,
                stop_reason=reasons[i],
            )
        )
    first = {one.position: replace(rows[one.position], check=one.cause, why=one.why) for one in suspects(state)}
    others = (row for position, row in enumerate(rows) if position not in first)
    return [*first.values(), *sorted(others, key=lambda row: (not row.successes, row.pass_rate))]
