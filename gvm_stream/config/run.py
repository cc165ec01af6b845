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
    dir: Annotated[
        str,
        Meta(description="Run directory. `gvm-stream run` appends -2, -3, ... if the directory already holds a run."),
    ] = "runs/default"
    seed: Annotated[int, Meta(ge=0, description="Seed of sampling, prompt order and training.")] = 0
    steps: Annotated[
        int,
        Meta(
            ge=1,
            description="Training batches until the run is finished. If it is not given and another budget is, "
            "there is no limit.",
        ),
    ] = 100
    log_format: Annotated[
        Literal["human", "json"],
        Meta(description="Format of the log lines of all processes: text for people, or one JSON object per line."),
    ] = "human"
    producers: Annotated[int, Meta(ge=1, description="Number of producer processes that `gvm-stream run` starts.")] = 1
    restarts: Annotated[
        int,
        Meta(
            ge=0,
            description="How many times in total `gvm-stream run` restarts processes: producers that died, and the "
            "allocator and learner if they were killed. One that fails twice in the same way before it has ever worked "
            "ends the run.",
        ),
    ] = 10
    rollouts_mib: Annotated[
        int,
        Meta(
            ge=0,
            description="Space in MiB for the rollouts that are kept in the run directory for people to read, a few of "
            "each batch and each evaluation (`gvm-stream rollouts`). Those of the oldest batches are deleted first. "
            "0: none are kept.",
        ),
    ] = 64
    max_generated_tokens: Annotated[
        float, Meta(ge=0, description="Budget of generated tokens, without those of evaluations. 0 means none.")
    ] = 0.0
    max_total_tokens: Annotated[
        float,
        Meta(ge=0, description="Budget of these generated tokens plus those in the learner's passes. 0 means none."),
    ] = 0.0
    max_seconds: Annotated[
        float, Meta(ge=0, description="Budget of time, which stands still while the run is stopped. 0 means none.")
    ] = 0.0
    epochs: Annotated[
        float, Meta(ge=0, description="Budget of groups, in multiples of the number of training prompts. 0 means none.")
    ] = 0.0
    target_accuracy: Annotated[
        float, Meta(ge=0, le=1, description="Held-out accuracy at which the run is finished. 0 means none.")
    ] = 0.0
    recipe: Annotated[
        str,
        Meta(
            description="Name of a set of keys that belong together, such as grpo. Keys that are given explicitly win. "
            "An empty name sets none, for a method that you put together yourself."
        ),
    ] = ""
    methods: Annotated[
        tuple[str, ...],
        Meta(description="Methods of your own, as module:Class. Every process imports them (docs/extending.md)."),
    ] = ()
    max_judge_calls: Annotated[
        float, Meta(ge=0, description="Budget of requests to `verifier.judge`, but for refused ones. 0 means none.")
    ] = 0.0
    max_judge_tokens: Annotated[
        float, Meta(ge=0, description="Budget of the tokens that `verifier.judge` reads and writes. 0 means none.")
    ] = 0.0

    @property
    def expected_generated_tokens(self) -> float:
        """What the budgets of tokens allow if as many are trained on as generated; infinity without such a budget."""
        return min(self.max_generated_tokens or math.inf, self.max_total_tokens / 2 or math.inf)
