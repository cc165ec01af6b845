"""Work items, outcomes and closed groups: the data that go into and come out of the allocator library.

They are plain msgspec structs, so that the service can put them on the wire and an embedding program can log them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

import msgspec

from gvm_stream.common.reward_signal import SUCCESS_REWARD

PromptId = str
"""Stable identity of a prompt: a row id, never the text of the prompt."""


class Struct(msgspec.Struct, frozen=True, gc=False):
    """Base class of structs that never form reference cycles, so that the garbage collector need not track them."""


class WorkItem(Struct, frozen=True, kw_only=True, gc=False):
    """One rollout to make: attempt number `attempt` at rollout `index` of `group`."""

    rollout_id: int = msgspec.field(name="work")
    """Identity of the rollout, the same for all attempts at it."""
    attempt: int
    """0 for the first attempt."""
    group: int
    prompt: PromptId
    index: int
    """Position of the rollout in the launch order of its group."""
    step: int
    """Training batch that the group began in. With `Settings.carry_over`, another one may take it."""
    min_version: int
    """Oldest policy version that may sample the rollout."""
    reason: str
    """Human-readable reason why this rollout was requested."""


class Scored(Struct, tag="scored", frozen=True, kw_only=True, gc=False):
    """A rollout with a verdict. A response that was truncated at `max_tokens` is scored, too.

    Example:

    ```python
    from gvm_stream.allocator import Scored

    outcome = Scored(reward=1.0, tokens=120, seconds=2.5, oldest_version=0)
    ```

    Args:
        reward: A finite number, within `Settings.reward_range` if that is set.
        tokens: Number of response tokens generated.
        seconds: Time that the rollout took.
        oldest_version: Policy version that sampled the oldest of its tokens.
        newest_version: Policy version that sampled the newest of its tokens; None if it is `oldest_version`.
        truncated: Whether the response was cut off at the token limit.
        grad_sq_norm: Squared gradient norm of the response, or a proxy, in any unit; None while it is not known.
        extra_cost: Further cost of the rollout, such as the time of its tool calls, expressed in tokens. The allocator
            plans with the sum of both.
        entropy: Mean of -log pi over its tokens, in nats, an estimate of the policy's entropy there; None if it is
            unknown.
        success: Whether the response is right. None leaves it to `Settings.success_threshold`.
        stand_in: Whether `reward` only stands in for a missing one, as in an episode that a mistake of the model has
            ended. It is lowered to the lowest real reward.
    """

    reward: float
    tokens: int
    seconds: float
    oldest_version: int
    newest_version: int | None = None
    truncated: bool = False
    grad_sq_norm: float | None = msgspec.field(default=None, name="energy")
    extra_cost: float = 0.0
    entropy: float | None = None
    success: bool | None = None
    stand_in: bool = False

    @property
    def accepted(self) -> bool:
        return self.reward >= SUCCESS_REWARD if self.success is None else self.success  # `is_success`, without a call

    def ranks_last(self, truncated_last: bool) -> bool:
        """Return whether the reward is a stand-in.

        Args:
            truncated_last: As in `Settings`.
        """
        return self.stand_in or (truncated_last and self.truncated and self.success is False)


class Unscorable(Struct, tag="unscorable", frozen=True, kw_only=True, gc=False):
    """A rollout that the verifier could not score. This never counts as a wrong answer.

    Example:

    ```python
    from gvm_stream.allocator import Unscorable

    outcome = Unscorable(reason="the verifier timed out", tokens=120, seconds=2.5)
    ```

    Args:
        reason: The cause, for people to read.
        tokens: Number of response tokens generated.
        seconds: Time that the rollout took.
    """

    reason: str
    tokens: int
    seconds: float


class Cancelled(Struct, tag="cancelled", frozen=True, kw_only=True, gc=False):
    """A rollout that is not needed any more, as when `TellResult.cancel` named it. It is not attempted again.

    If you stop a rollout that its group still needs, as for a weight update, report `Expired` with `interrupted=True`.

    Example:

    ```python
    from gvm_stream.allocator import Cancelled

    outcome = Cancelled(reason="its group has ended", tokens=40)
    ```

    Args:
        reason: The cause, for people to read.
        tokens: Number of tokens generated before the cancellation took effect.
    """

    reason: str
    tokens: int = 0


class Failed(Struct, tag="failed", frozen=True, kw_only=True, gc=False):
    """A rollout that the engine or the producer could not generate.

    It gets `Settings.max_attempts` attempts, and then its group goes without it. So a dead engine gives empty batches
    and no error: check `OnlineAllocator.engine_failing`.

    Example:

    ```python
    from gvm_stream.allocator import Failed

    outcome = Failed(reason="out of memory")
    ```

    Args:
        reason: The cause, for people to read.
        tokens: Number of tokens generated before the failure.
    """

    reason: str
    tokens: int = 0


class Expired(Struct, tag="expired", frozen=True, kw_only=True, gc=False):
    """A rollout whose owner died or made no progress.

    Example:

    ```python
    from gvm_stream.allocator import Expired

    outcome = Expired(reason="the sampler does not answer")
    ```

    Args:
        reason: The cause, for people to read.
        tokens: Last known number of tokens of the rollout.
        interrupted: True if the rollout cannot be the cause, as when a run is stopped. It is attempted again, however
            often.
    """

    reason: str
    tokens: int = 0
    interrupted: bool = False


Outcome = Scored | Unscorable | Cancelled | Failed | Expired


class Disposition(StrEnum):
    """Final use of a rollout's tokens. Every generated token has exactly one disposition."""

    PENDING = "pending"
    TRAINED = "trained"
    ZERO_SIGNAL = "zero_signal"
    LEFT_OUT = "left_out"
    """The rollout had a gradient, but one so small for its cost that subsampling did not choose it for training."""
    STALE = "stale"
    CANCELLED = "cancelled"
    FAILED = "failed"
    UNSCORABLE = "unscorable"
    EVALUATION = "evaluation"
    EXTRA = "extra"
    """Tokens of extra answers, which only give an advantage its baselines. They belong to no rollout of their own."""


Exit = Literal[
    "all_ended", "rule", "no_signal", "missing_verdicts", "empty_stage", "dropped", "variance_target", "max_rollouts"
]
"""Exit condition of a group.

- `all_ended`: all its rollouts have ended.
- `rule`: its stopping rule ended it.
- `no_signal`: it gave no signal, and another prompt takes its place.
- `missing_verdicts`: too many rollouts ended without a verdict.
- `empty_stage`: it got no rollouts in the second stage.
- `dropped`: the caller dropped it.
- `variance_target`: it has met its share of `Settings.variance_target`.
- `max_rollouts`: it would have needed more rollouts for that than a group may have.
"""


class Member(Struct, frozen=True, kw_only=True, gc=False):
    """A scored rollout of a closed group."""

    rollout_id: int = msgspec.field(name="work")
    index: int
    reward: float
    tokens: int
    oldest_version: int
    coefficient: float
    """c_j in the estimate of the prompt's gradient, the sum of c_j grad log pi(y_j) over the group's members."""
    success: bool | None = None
    weight: float = 0.0
    """Its part in the group's weighted mean if the coefficient has the estimated pass rate as its baseline; else 0."""
    train_prob: float = 1.0
    """Probability with which subsampling chooses it for training. The coefficient is divided by that, or else 0."""

    @property
    def disposition(self) -> Disposition:
        """Its disposition in a loop that trains on every coefficient but 0."""
        if self.coefficient:
            return Disposition.TRAINED
        return Disposition.LEFT_OUT if self.train_prob < 1 else Disposition.ZERO_SIGNAL

    @property
    def accepted(self) -> bool:
        return self.reward >= SUCCESS_REWARD if self.success is None else self.success  # `is_success`, without a call


class ClosedGroup(Struct, frozen=True, kw_only=True, gc=False):
    """A finished group, as the learner gets it. `members` are the rollouts that count, in launch order."""

    group: int
    prompt: PromptId
    step: int
    planned: int
    """Number of rollouts asked for, without those that replaced a rollout that had no verdict."""
    weight: float
    """Weight of the prompt in the objective. It does not depend on the number of rollouts."""
    prior: tuple[float, float]
    """Beta parameters (successes, failures) of the prompt's pass rate. They come from earlier groups only, so a
    baseline may use them."""
    members: tuple[Member, ...]
    successes: int
    failures: int
    """Number of members that failed; `successes` is the number of those that succeeded."""
    versions: tuple[int, int] | None
    """Oldest and newest policy version that sampled the members; None without members."""
    tokens: int
    """Number of tokens that the group took, including those of rollouts that do not count."""
    shadow: bool
    """True for a control group, which gets the mean group size whatever the policy says."""
    exit: Exit
    reason: str
    """Why the group was closed, such as "stopped after 6 rollouts: needed size reached"."""
    cancel: tuple[tuple[int, int], ...] = ()
    """(rollout id, attempt) of the running rollouts that are not needed any more, for the caller to cancel."""
    unused: tuple[int, ...] = ()
    """Rollout ids of the scored rollouts that are not among the members. They are not needed any more."""
    variance_ratio: float | None = None
    """Predicted variance of the group over its share of `Settings.variance_target`; None if it has no share."""

    @property
    def stop(self) -> str:
        """`exit`, or `control` for a control group that has reached its size."""
        return "control" if self.shadow and self.exit == "all_ended" else self.exit
