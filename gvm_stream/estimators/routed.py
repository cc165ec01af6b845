"""Losses for mixtures of experts, which take into account how far the routers have moved.

A loss of your own subclasses `RoutedLoss`; `router_shift` gives it the movement of every token.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from gvm_stream.estimators.losses import LOSSES, Loss, Responses

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, eq=False, kw_only=True)
class RoutedResponses(Responses):
    router_shift: Tensor
    """Router shift since the first pass over the batch, before its first gradient: the mean of |log r - log r_old| over
    all routers and the experts that they chose then, where r is the probability of an expert. Float [B, T], 0 in the
    padding, in nats, without gradient."""

    @classmethod
    def moved(cls, responses: Responses, router_shift: Tensor) -> RoutedResponses:
        return cls(**vars(responses), router_shift=router_shift)


class RoutedLoss(Loss, frozen=True):
    """Base class of losses that need the `router_shift` of `RoutedResponses`. This takes a forward pass over the batch
    before its first gradient, and a model with routers."""

    routed: ClassVar[bool] = True


def router_shift(r: Responses) -> Tensor:
    """Return how far the routers have moved for each token, [B, T]; 0 for responses of a model without routers."""
    return r.router_shift if isinstance(r, RoutedResponses) else r.log_ratio.detach() * 0


@LOSSES.register("rspo")
class Rspo(RoutedLoss, frozen=True):
    """-A times the geometric mean over the tokens of clip(g rho), without a gradient through g = max(exp(-shift),
    floor). The shift of a token says how far the routers have moved (`RoutedResponses`), so tokens for which other
    experts are responsible by now count less. log(g rho) is at most `clip` where A > 0, and at least -`clip` where A <
    0. Source: RSPO, arXiv 2510.23027, on the loss of GMPO, arXiv 2507.20673; aggregated by `seq_mean`.

    Engines do not report the router's probabilities at sampling, so g compares with the learner's own first pass over
    the batch, before its first gradient. In a batch with one step it is therefore 1, and the loss is that of GMPO; it
    matters with several `learner.mini_batches`. rho still compares with the policy that sampled. The default floor is
    this project's own, not the paper's.
    """

    clip: Annotated[float, Meta(gt=0)] = 0.4
    floor: Annotated[float, Meta(gt=0, le=1)] = 0.5

    def terms(self, r: Responses) -> Tensor:
        weights = r.log_ratio - router_shift(r).clamp(max=-math.log(self.floor))
        clipped = weights.clamp(max=self.clip).where(r.advantages > 0, weights.clamp(min=-self.clip))
        return -(clipped.sum(-1, keepdim=True) / r.lengths).exp() * r.advantages
