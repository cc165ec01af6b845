"""The keys of the [run] section with their defaults, bounds and meanings."""

from __future__ import annotations

import math
from typing import Annotated, Literal

from msgspec import Meta

from gvm_stream.config.section import Section

BUDGETS = (
    *("max_generated_tokens", "max_seconds", "epochs", "target_accuracy", "max_judge_calls", "max_judge_tokens"),
    "max_total_tokens",
)
"""Keys of [run] that end a run before `run.steps`."""
UNLIMITED_STEPS = 1_000_000
"""`run.steps` of a run that only a budget ends."""


class RunSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    dir: str = "runs/default"
    """Run directory. `gvm-stream run` appends -2, -3, ... if the directory already holds a run."""
    seed: Annotated[int, Meta(ge=0)] = 0
    """Seed of sampling, prompt order and training."""
    steps: Annotated[int, Meta(ge=1)] = 100
    """Training batches until the run is finished. If it is not given and another budget is, there is no limit."""
    log_format: Literal["human", "json"] = "human"
    """Format of the log lines of all processes: text for people, or one JSON object per line."""
    producers: Annotated[int, Meta(ge=1)] = 1
    """Number of producer processes that `gvm-stream run` starts."""
    restarts: Annotated[int, Meta(ge=0)] = 10
    """How many times in total `gvm-stream run` restarts processes: producers that died, and the allocator and learner
    if they were killed. One that fails twice in the same way before it has ever worked ends the run."""
    rollouts_mib: Annotated[int, Meta(ge=0)] = 64
    """Space in MiB for the rollouts that are kept in the run directory for people to read, a few of each batch and each
    evaluation (`gvm-stream rollouts`). Those of the oldest batches are deleted first. 0: none are kept."""
    max_generated_tokens: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of generated tokens, without those of evaluations. 0 means none."""
    max_total_tokens: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of these generated tokens plus those in the learner's passes. 0 means none."""
    max_seconds: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of time, which stands still while the run is stopped. 0 means none."""
    epochs: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of groups, in multiples of the number of training prompts. 0 means none."""
    target_accuracy: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Held-out accuracy at which the run is finished. 0 means none."""
    recipe: str = "recommended"
    """Name of a set of keys that belong together, such as grpo. Keys that are given explicitly win. An empty name sets
    none, for a method that you put together yourself."""
    methods: tuple[str, ...] = ()
    """Methods of your own, as module:Class. Every process imports them (docs/extending.md)."""
    max_judge_calls: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of requests to `verifier.judge`, but for refused ones. 0 means none."""
    max_judge_tokens: Annotated[float, Meta(ge=0)] = 0.0
    """Budget of the tokens that `verifier.judge` reads and writes. 0 means none."""

    @property
    def expected_generated_tokens(self) -> float:
        """What the budgets of tokens allow if as many are trained on as generated; infinity without such a budget."""
        return min(self.max_generated_tokens or math.inf, self.max_total_tokens / 2 or math.inf)
