"""Losses give the terms of response tokens, which `gvm_stream.learner.loss` adds up with a weight for each rollout.

A loss of your own subclasses `Loss` and is named in the configuration by its import path, `module:Class`:

    class Squashed(Loss, frozen=True, kw_only=True):
        scale: float = 1.0                                          # a hyper-parameter

        def terms(self, r: Responses) -> Tensor:
            return -(r.ratio / self.scale).tanh() * r.advantages

Ratios are always of the learner's policy to the one that sampled, so the ratio of a loss is the importance weight as
well. The KL penalty and the entropy bonus are added to any loss (`learner.loss`). This module does not import torch,
because processes without it read configurations, too.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import msgspec
from msgspec import Meta

from gvm_stream.estimators import KlEstimator
from gvm_stream.estimators.registry import Registry

if TYPE_CHECKING:
    from torch import Tensor

MAX_LOG_RATIO = 20.0  # nats; exp(89) is already infinite in float32
KL_CAP = 2.0  # the same as the cap of `pg`
MIN_REST = 1e-6
"""Lower bound on the probability mass outside the teacher's top-k tokens, which rounding can make negative."""


@dataclass(frozen=True, eq=False)
class TeacherLogprobs:
    """Teacher log-probs for B responses of at most T tokens, in nats, 0 in the padding."""

    sampled: Tensor
    """Log-probs of the response tokens under the teacher, [B, T]."""
    teacher: Tensor
    """The teacher's log-probs of its top K tokens at each position, [B, T, K]."""
    learner: Tensor
    """Log-probs of the same tokens under the learner, [B, T, K], differentiable."""


@dataclass(frozen=True, eq=False)
class Responses:
    """B responses of at most T tokens. Tensors are float [B, T] and in nats unless stated otherwise."""

    logprobs: Tensor
    """Log-probs of the learner, differentiable, 0 in the padding; normalised over the tokens that the sampler kept."""
    log_ratio: Tensor
    """Log-probs of the learner minus those at sampling, differentiable within +-MAX_LOG_RATIO, 0 in the padding."""
    mask: Tensor
    """bool, True for response tokens."""
    advantages: Tensor
    """Advantages, [B, 1], or [B, T] if every token has its own."""
    peers: Tensor
    """[B, 1]: mean of the summed log-ratio over the other rollouts of the prompt; only for losses with `peers`."""
    lesson: TeacherLogprobs | None = None
    """The teacher's log-probs; None without a teacher."""

    @classmethod
    def of(
        cls,
        logprobs: Tensor,
        sampled: Tensor,
        mask: Tensor,
        advantages: Tensor,
        peers: Tensor,
        lesson: TeacherLogprobs | None = None,
    ) -> Responses:
        """Return the responses, given both log-probs [B, T], which are 0 in the padding."""
        return cls(logprobs, clamped_log_ratio(logprobs, sampled), mask, advantages, peers, lesson)

    @property
    def loo_log_ratio(self) -> Tensor:
        return self.peers

    @property
    def teacher_logprobs(self) -> TeacherLogprobs:
        assert self.lesson is not None, "every loss gets them if there is a teacher"
        return self.lesson

    @property
    def ratio(self) -> Tensor:
        return self.log_ratio.exp()

    @property
    def lengths(self) -> Tensor:
        """Numbers of response tokens, [B, 1]."""
        return self.mask.sum(-1, keepdim=True)


class Loss(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of losses. The fields are hyper-parameters, whose defaults are the published values."""

    every_rollout: ClassVar[bool] = False
    """True if rollouts whose advantage is 0 have a gradient, too, so that they are not left out."""
    peers: ClassVar[bool] = False
    """True if `Responses.peers` is needed, which takes a forward pass over the batch beforehand."""
    needs_lesson: ClassVar[bool] = False
    """True if the loss needs the teacher's log-probs (`Responses.lesson`), so that `learner.teacher` must be set."""
    taught: ClassVar[bool] = False
    """True for distillation losses, which need no reward. All rollouts are then trained on, even if no rollout of a
    batch has a non-zero advantage. It implies `needs_lesson`."""

    def terms(self, r: Responses) -> Tensor:
        """Return the per-token loss terms [B, T], or [B, 1] for a term that applies to every token of a response. The
        padding may hold anything."""
        raise NotImplementedError


LOSSES = Registry(
    "learner.loss",
    Loss,
    {
        "grpo": 'it is learner.advantage = "grpo" with learner.loss = "ppo_clip" and learner.aggregate = "seq_mean"',
        "dapo": 'it is learner.advantage = "grpo" with learner.loss = "ppo_clip" and learner.aggregate = "token_mean"',
        "raft": 'RAFT is learner.advantage = "raft" with learner.loss = "pg"',
        "raft_pp": 'RAFT++ is learner.advantage = "raft" with learner.loss = "ppo_clip"',
    },
)


@LOSSES.register("pg")
class PolicyGradient(Loss, frozen=True):
    """-w A log pi, without a gradient through the importance weight w.

    `weights` says what w is, where rho is the ratio:

    - `token`: min(rho, cap), truncated importance sampling (Ionides 2008).
    - `sequence`: min(product of rho over the response, cap), which is unbiased except for the truncation.
    - `mask`: rho within [low, high] and 0 outside (the masking of IcePop, arXiv 2510.18855, with its usual bounds).
    - `none`: 1.
    """

    weights: Literal["token", "sequence", "mask", "none"] = "token"
    cap: Annotated[float, Meta(gt=0)] = 2.0
    low: Annotated[float, Meta(ge=0, lt=1)] = 0.5
    high: Annotated[float, Meta(gt=1)] = 5.0

    def terms(self, r: Responses) -> Tensor:
        loss = -r.advantages * r.logprobs
        return loss if self.weights == "none" else self._weights(r.log_ratio.detach()) * loss

    def _weights(self, log_ratio: Tensor) -> Tensor:
        if self.weights == "sequence":
            return log_ratio.sum(-1, keepdim=True).clamp(max=math.log(self.cap)).exp()
        ratio = log_ratio.exp()
        if self.weights == "token":
            return ratio.clamp(max=self.cap)
        return ratio.where((ratio >= self.low) & (ratio <= self.high), 0.0)


@LOSSES.register("ppo_clip")
class PpoClip(Loss, frozen=True):
    """-min(rho A, clip(rho, 1 - low, 1 + high) A), at most dual |A|.

    Source: PPO, arXiv 1707.06347; uneven clip: DAPO, arXiv 2503.14476; dual clip: arXiv 1912.09729. The dual clip
    bounds the term of a token that should become less likely but has become more likely.
    """

    low: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    high: Annotated[float, Meta(gt=0)] = 0.28
    dual: Annotated[float, Meta(gt=1)] = 3.0

    def terms(self, r: Responses) -> Tensor:
        return _clipped(r.ratio, r.advantages, self.low, self.high).minimum(self.dual * r.advantages.abs())


@LOSSES.register("cispo")
class Cispo(Loss, frozen=True):
    """-min(rho, cap) A log pi, without a gradient through the weight. No token loses its gradient to the clip.

    Source: CISPO, arXiv 2506.13585, which sets no lower bound and names no upper one; the bound of 5 is that of
    ScaleRL, arXiv 2510.13786. The loss is the same as `pg` with token weights. With the `level` "sequence", rho is the
    geometric mean of the ratios of a response, as in `gspo`.
    """

    cap: Annotated[float, Meta(gt=0)] = 5.0
    level: Literal["token", "sequence"] = "token"

    def terms(self, r: Responses) -> Tensor:
        ratio = r.ratio if self.level == "token" else _power_mean(r, 0.0)
        return -ratio.detach().clamp(max=self.cap) * r.advantages * r.logprobs


@LOSSES.register("gspo")
class Gspo(Loss, frozen=True):
    """-min(s A, clip(s, 1 - low, 1 + high) A), where s is the geometric mean of the ratios of a response.

    Source: GSPO, arXiv 2507.18071, which is aggregated by `seq_mean`.
    """

    low: Annotated[float, Meta(gt=0, lt=1)] = 3e-4
    high: Annotated[float, Meta(gt=0)] = 4e-4

    def terms(self, r: Responses) -> Tensor:
        return _clipped(_power_mean(r, 0.0), r.advantages, self.low, self.high)


@LOSSES.register("holder")
class Holder(Loss, frozen=True):
    """`gspo` with the Hoelder mean (mean of rho^power)^(1/power) of the ratios of a response; power 0 is the geometric
    mean. Source: arXiv 2605.12058, in the form with the clip on the sequence, aggregated by `seq_mean`. The paper
    lowers the power from 2 to -2 during training; here it is constant."""

    power: Annotated[float, Meta(ge=-4, le=4)] = 1.0
    low: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    high: Annotated[float, Meta(gt=0)] = 0.2

    def terms(self, r: Responses) -> Tensor:
        return _clipped(_power_mean(r, self.power), r.advantages, self.low, self.high)


@LOSSES.register("gvpo")
class Gvpo(Loss, frozen=True):
    """(beta (l - mean l of the others) - A)^2 / 2, where l is the sum of log rho over a response, with a gradient
    through the response's own l only.

    With the advantage `rloo` and the aggregate `seq_sum`, its gradient is that of GVPO, arXiv 2504.19599: over a group
    sum_j [beta (l_j - mean l) - (r_j - mean r)]^2 / (2 (n-1)). At the sampling policy it is beta times that of `pg`.
    """

    every_rollout: ClassVar[bool] = True
    peers: ClassVar[bool] = True

    beta: Annotated[float, Meta(gt=0)] = 0.1

    def terms(self, r: Responses) -> Tensor:
        residual = self.beta * (r.log_ratio.sum(-1, keepdim=True) - r.loo_log_ratio) - r.advantages
        return residual**2 / (2 * r.lengths)


@LOSSES.register("delightful")
class Delightful(Loss, frozen=True):
    """-g A log pi, without a gradient through the gate g = sigmoid(-A log pi / temperature), which keeps rare successes
    and damps rare failures. Source: arXiv 2603.14608; there is no importance weight."""

    temperature: Annotated[float, Meta(gt=0)] = 1.0

    def terms(self, r: Responses) -> Tensor:
        loss = -r.advantages * r.logprobs
        return (loss.detach() / self.temperature).sigmoid() * loss


@LOSSES.register("r2vpo")
class R2vpo(Loss, frozen=True):
    """-rho A + penalty (rho - 1)^2, which limits the variance of the ratio instead of its range.

    Source: R2VPO, arXiv 2601.03320, which adapts the penalty by dual ascent to a bound on the variance. Here the
    penalty is constant. With the default, a single token of advantage 1 would settle at rho = 1 + 1 / (2
    penalty) = 1.2.
    """

    every_rollout: ClassVar[bool] = True

    penalty: Annotated[float, Meta(gt=0)] = 2.5

    def terms(self, r: Responses) -> Tensor:
        ratio = r.ratio
        return self.penalty * (ratio - 1) ** 2 - ratio * r.advantages


@LOSSES.register("distill")
class Distill(Loss, frozen=True):
    """-w (log p_teacher - log pi - v + reward A) log pi, with a gradient through the last factor only.

    The mean of log p_teacher - log pi over the next token is -KL(pi || teacher). With `baseline`, v is that mean, so
    only the surprise of the sampled token is left. Source: vOPD, arXiv 2605.07865. Here the divergence is computed over
    the teacher's likeliest tokens and the rest as one (`reverse_kl`); whatever the baseline, the gradient is the same
    on average. w is the importance weight min(rho, cap) of `pg`, and `reward` adds the advantages A of the rewards.
    """

    needs_lesson: ClassVar[bool] = True
    taught: ClassVar[bool] = True

    baseline: bool = True
    cap: Annotated[float, Meta(gt=0)] = 2.0
    reward: Annotated[float, Meta(ge=0)] = 0.0

    def terms(self, r: Responses) -> Tensor:
        teacher_logprobs = r.teacher_logprobs
        gain = teacher_logprobs.sampled - r.logprobs.detach()
        if self.baseline:
            gain = gain + reverse_kl(teacher_logprobs, rest=True).detach()
        return -r.ratio.detach().clamp(max=self.cap) * (gain + self.reward * r.advantages) * r.logprobs


@LOSSES.register("distill_top_k")
class DistillTopK(Loss, frozen=True):
    """KL(pi || teacher) over the tokens that the teacher finds likeliest, with a gradient through all of them.

    Source: teacher top-K local support matching, arXiv 2603.25562, where both distributions are normalised over these
    tokens. With `rest`, all other tokens count as one more, so that probability outside the teacher's choice is pushed
    down, too. The tokenizers must be the same, so no special tokens are masked.
    """

    needs_lesson: ClassVar[bool] = True
    taught: ClassVar[bool] = True

    rest: bool = False

    def terms(self, r: Responses) -> Tensor:
        return reverse_kl(r.teacher_logprobs, rest=self.rest)


@LOSSES.register("pg_top_k")
class PolicyGradientTopK(Loss, frozen=True):
    """-w A log pi', where pi' is the policy within the tokens that the teacher finds likeliest: log pi'(y) = log pi(y)
    - log of the sum of pi over them. Other tokens have no gradient, neither as responses nor as alternatives.

    w is min(pi'(y) / probability of y at sampling, cap), without a gradient. So apart from the cap, the gradient is
    that of a policy that samples from pi' alone. Source: RLPT, arXiv 2602.03195, with the base model as teacher. There,
    rollouts are sampled from pi', too, while here they come from the whole policy. The weight w is this project's own,
    and may differ from the paper's.
    """

    needs_lesson: ClassVar[bool] = True

    cap: Annotated[float, Meta(gt=0)] = 2.0

    def terms(self, r: Responses) -> Tensor:
        teacher_logprobs = r.teacher_logprobs
        log_kept = teacher_logprobs.learner.logsumexp(-1)
        weights = (r.log_ratio - log_kept).detach().exp().clamp(max=self.cap)
        kept = teacher_logprobs.sampled >= teacher_logprobs.teacher.amin(-1)
        return (-weights * r.advantages * (r.logprobs - log_kept)).where(kept, 0.0)


def kl_terms(r: Responses, reference: Tensor, estimator: KlEstimator) -> Tensor:
    """Return terms [B, T] whose gradient, averaged over samples, is that of a KL divergence from the reference model.

    `reference` [B, T] has its log-probs, 0 in the padding. With l = log pi - log pi_ref, clamped to +-MAX_LOG_RATIO,
    and sg for "without gradient":

    - `k1`: sg(sum of l from the token on) log pi, for KL(pi || pi_ref) over whole responses. It includes the effect on
      later tokens and has much noise. It is the same as l subtracted from the reward, without a baseline.
    - `k2`: l^2 / 2, for KL(pi || pi_ref) of each token given those before it.
    - `k3`: exp(-l) - 1 + l, as in GRPO, for KL(pi_ref || pi) of each token, which is close to that of `k2` while both
      are small.

    The gradient of l itself, differentiated directly, would have mean 0. Terms are weighted by the ratio to the
    sampling policy, at most KL_CAP, without gradient. Sources: Schulman 2020, Approximating KL Divergence
    (joschu.net/blog/kl-approx); gradients: arXiv 2506.09477, arXiv 2510.01555, arXiv 2512.21852.
    """
    log_ratio = clamped_log_ratio(r.logprobs, reference)
    if estimator == "k1":
        terms = log_ratio.detach().flip(-1).cumsum(-1).flip(-1) * r.logprobs
    elif estimator == "k2":
        terms = log_ratio.square() / 2
    else:
        terms = (-log_ratio).exp() - 1 + log_ratio
    return r.ratio.detach().clamp(max=KL_CAP) * terms


def reverse_kl(lesson: TeacherLogprobs, *, rest: bool) -> Tensor:
    """Return KL(pi || teacher), [B, T], over the teacher's top K tokens: with the rest of the vocabulary as one more
    token, or with both distributions normalised over the K tokens. The first is a lower bound of the divergence over
    the whole vocabulary and equal to it if the K tokens are all there are."""
    learner, teacher = lesson.learner, lesson.teacher
    if not rest:
        learner, teacher = learner.log_softmax(-1), teacher.log_softmax(-1)
        return (learner.exp() * (learner - teacher)).sum(-1)
    inside = (learner.exp() * (learner - teacher)).sum(-1)
    left, expected = _left(learner), _left(teacher)
    return inside + left * (left.log() - expected.log())


def clamped_log_ratio(logprobs: Tensor, sampled: Tensor) -> Tensor:
    return (logprobs - sampled).clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)


def _left(logprobs: Tensor) -> Tensor:
    """Return the probability mass outside the K given tokens."""
    return (1 - logprobs.exp().sum(-1)).clamp(min=MIN_REST)


def _clipped(ratio: Tensor, advantages: Tensor, low: float, high: float) -> Tensor:
    return -(ratio * advantages).minimum(ratio.clamp(1 - low, 1 + high) * advantages)


def _power_mean(r: Responses, power: float) -> Tensor:
    """Return the power mean of the ratios of each response, [B, 1]."""
    if power == 0:
        return (r.log_ratio.sum(-1, keepdim=True) / r.lengths).exp()
    powers = (power * r.log_ratio).masked_fill(~r.mask, -math.inf)
    return ((powers.logsumexp(-1, keepdim=True) - r.lengths.log()) / power).exp()
