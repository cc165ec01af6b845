"""The keys of the [allocation] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

GROUP, OPTIONS, TARGET = "allocation.rollouts_per_prompt", "allocation.options", "allocation.variance_target"
LARGER_GROUP = 4
"""Mean group size of a recipe where a group is its own baseline, or sizes are to differ."""


class AllocationSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    policy: str = "adaptive"
    """Policy that decides how many rollouts each prompt gets: adaptive, elimination, uniform, neyman, cochran, gvm,
    raft_risk, rollout_gdro, prompt_gdro, knapsack, dapo, vade, cures, mmr1, vi_curl, gvm_two_stage, reinforce_ada_pos,
    reinforce_ada_balance, reinforce_ada_est (docs/policies.md), or a class of your own as module:Class."""
    options: dict[str, Any] = {}
    """Hyper-parameters of the policy. Those left out have their published values."""
    design: Literal["auto", "planned", "sequential", "reference"] = "auto"
    """How numbers of rollouts are decided. `planned`: fixed before the first rollout; `sequential`: in rounds, with
    exact coefficients; `reference`: exactly as in the published method; `auto`: the policy's own design."""
    coefficient: Literal["rloo", "raft", "reinforce"] = "rloo"
    """Gradient estimator that the allocation is planned for. `rloo` estimates the gradient of the acceptance rate;
    `raft` that of its logarithm, from accepted rollouts only; `reinforce` that of the acceptance rate, from accepted
    rollouts only, which works with a single rollout."""
    objective: Literal["own", "mean", "log", "power"] = "own"
    """Objective that sets the weights of the prompts, from past state only: `mean` acceptance, mean `log` acceptance,
    or `power`, mean acceptance ** objective_power. With `own`, the adaptive rule takes the square root of acceptance if
    it has a curriculum. Otherwise all weights are 1, so the objective is the one that the estimator has by itself."""
    objective_power: Annotated[float, Meta(gt=0, le=1)] = 0.5
    """Exponent of the objective `power`."""
    prompts_per_step: Annotated[int, Meta(ge=1)] = 32
    """Number of prompts (groups) in a training batch. If the adaptive rule chooses the mean group size, this number
    varies, and the number of rollouts stays."""
    rollouts_per_prompt: Annotated[float, Meta(ge=1)] = 2.0
    """Mean number of rollouts per prompt. Times prompts_per_step, it is the budget of a step. It is also the size of
    the equal groups that a variance target refers to."""
    variance_target: Annotated[float, Meta(ge=0)] = 0.0
    """Sampling variance of the gradient to reach, from 0.01 to 100 times that of equal groups of rollouts_per_prompt.
    Each prompt is sampled until its share is met (docs/allocation.md). With 0, the policy `adaptive` chooses the
    target, and other policies have none."""
    budget: Literal["rollouts", "tokens", "variance", "price"] = "rollouts"
    """What limits a step. `rollouts`: rollouts_per_prompt; `tokens`: tokens_per_prompt; `variance`: as few tokens as
    reach relative_variance; `price`: every rollout that lowers the variance by at least `price` per token."""
    tokens_per_prompt: Annotated[float, Meta(ge=0)] = 0.0
    """Mean expected number of tokens per prompt, for the budget `tokens`."""
    relative_variance: Annotated[float, Meta(gt=0)] = 1.0
    """Variance to reach with the budget `variance`, relative to that of rollouts_per_prompt for every prompt. Unlike
    variance_target, it sets no other key and corrects no miss."""
    price: Annotated[float, Meta(ge=0)] = 0.0
    """Smallest decrease of variance per token for which a rollout is made, for the budget `price`."""
    cost: Literal["tokens", "seconds"] = "tokens"
    """What `elimination` saves: generated `tokens`, or `seconds` as the run measures them, with prompts, verdicts and
    training (docs/policies.md)."""
    prompt_token_cost: Annotated[float, Meta(ge=0)] = 0.1
    """Cost of a prompt token, counted once per group, in generated tokens: reading is cheaper than writing. Used by
    policies that choose how many prompts share a batch."""
    min_rollouts: Annotated[int, Meta(ge=1)] = 1
    """Smallest number of rollouts of a group. Leave-one-out needs 2, which is the default under policies other than
    `adaptive`."""
    max_rollouts: Annotated[int, Meta(ge=1, le=1_000_000)] = 32
    """Largest number of rollouts of a group. With variance_target, the default grows to four times the size of equal
    groups that would meet the target. A recipe raises it for a large rollouts_per_prompt."""
    keep: Annotated[int, Meta(ge=0)] = 0
    """Largest number of rollouts of a group to train on, chosen without bias. 0 means all."""
    shadow_uniform: Annotated[float, Meta(ge=0, lt=1)] = 0.05
    """Share of groups that are allocated uniformly, to measure the policy's gain against them."""
    estimates: Literal["auto", "counts", "learned"] = "auto"
    """`learned`: each prompt has a prior from prompts like it, and forgetting is learned. `counts`: one prior for all,
    with memory_versions, learn_prior and change_point. `auto`: `learned` for adaptive, elimination and with
    variance_target, unless one of these is set."""
    memory_versions: tuple[float, float] = (16.0, 128.0)
    """Numbers of policy versions over which counts of earlier groups decay by 1/e, for the fast and the slow memory."""
    prior: tuple[float, float] = (0.5, 0.5)
    """Beta prior (successes, failures) of the acceptance rates at the start."""
    learn_prior: bool = True
    """Fit the prior to the prompts seen so far (empirical Bayes)."""
    change_point: Annotated[float, Meta(ge=0)] = 3.0
    """Log Bayes factor against the earlier estimate of a prompt above which a group resets that estimate. 0 means
    never."""
    retire_alpha: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Level of the confidence sequence that retires dead or solved prompts. 0 means that none are retired."""
    dead_below: Annotated[float, Meta(ge=0, le=1)] = 0.02
    """Acceptance rate below which a prompt is dead."""
    solved_above: Annotated[float, Meta(ge=0, le=1)] = 0.98
    """Acceptance rate above which a prompt is solved."""
    readmit_versions: Annotated[int, Meta(ge=1)] = 200
    """Number of policy versions after which a retired prompt is used again."""
    on_close: Literal["cancel", "drain"] = "cancel"
    """What happens to rollouts that are still running when a group ends early: they are cancelled, or finished
    (`drain`) and used for the estimates only."""
    rounds_ahead: Annotated[int, Meta(ge=0)] = 0
    """Number of rounds that the sequential design launches before it is known that they are needed."""
    max_lag: Annotated[int, Meta(ge=0)] = 1
    """Largest number of training batches that a rollout's oldest token may be behind when it is trained on. With 0,
    sampling and training take turns."""
    carry_over: bool = False
    """Whether a batch takes the groups that finish first. Late groups join a later batch, and are waited for only at
    allocation.max_lag. None is dropped."""
    max_attempts: Annotated[int, Meta(ge=1)] = 5
    """Number of attempts at one rollout before it counts as failed."""

    @property
    def has_target(self) -> bool:
        """Whether prompts are sampled until a variance target is met, be it given or chosen."""
        return bool(self.variance_target) or self.policy == "adaptive"

    @property
    def usual_group(self) -> float:
        """Mean group size to assume before a run: under a variance target, that of equal groups which meet it."""
        from gvm_stream.allocator.budget import uniform_size  # imports numpy

        rollouts, target = self.rollouts_per_prompt, self.variance_target
        return max(uniform_size(rollouts, target), self.min_rollouts) if target else rollouts
