"""Demonstrations say how the worked solution of a prompt (`data.solution_column`) is trained on beside its rollouts.

A method of your own subclasses `Demonstrations` and is named in the configuration by its import path, `module:Class`:

    class Half(Demonstrations, frozen=True, kw_only=True):
        share: float = 0.5                                          # a hyper-parameter

        def weight(self, group: Group, step: int, random: Random) -> float:
            return float(random.random() < self.share)

Nobody sampled a solution, so its ratio to the sampling policy counts as 1. With any loss, its gradient is therefore
-A grad log pi, which is that of supervised training for an advantage A of 1. This module does not import torch, because
processes without it read configurations, too.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Annotated, ClassVar

import msgspec
from msgspec import Meta

from gvm_stream.estimators.advantages import Group
from gvm_stream.estimators.losses import Responses
from gvm_stream.estimators.registry import Registry

if TYPE_CHECKING:
    from torch import Tensor


class Demonstrations(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of the ways to train on worked solutions. The fields are hyper-parameters."""

    compared: ClassVar[bool] = False
    """True if the solution joins the group as a rollout, with `weight` as its reward. Otherwise `weight` is its
    advantage, and the advantages of the rollouts do not depend on it."""

    def weight(self, group: Group, step: int, random: Random) -> float:
        """Return the weight of the solution beside the rollouts of this group in batch `step`; 0 if it is not trained
        on. `random` gives the same numbers whenever the group is seen again."""
        raise NotImplementedError

    def gated(self, terms: Tensor, r: Responses, entropies: Tensor) -> Tensor:
        """Return the terms [B, T] of the loss, changed according to the entropies [B, T] of the policy in nats. Terms
        may be [B, 1], and the padding may contain anything."""
        return terms


DEMONSTRATIONS = Registry("learner.demonstrations", Demonstrations, {})


@DEMONSTRATIONS.register("none")
class NoDemonstrations(Demonstrations, frozen=True):
    """Solutions are not trained on."""

    def weight(self, group: Group, step: int, random: Random) -> float:
        return 0.0


@DEMONSTRATIONS.register("hapo")
class Hapo(Demonstrations, frozen=True):
    """In a group with at most `successes` successes, the solution is one more successful rollout if a draw from the
    posterior of the prompt's acceptance rate is below `rate`.

    The posterior is Beta(a + s, b + f), where (a, b) is the prior from earlier groups, and s and f are the successes
    and failures of this one. Solutions therefore become rare as the policy improves. Source: HAPO, arXiv 2603.11321.
    The bound on the draw is our choice.
    """

    compared: ClassVar[bool] = True

    rate: Annotated[float, Meta(gt=0, le=1)] = 0.5
    successes: Annotated[int, Meta(ge=0)] = 0

    def weight(self, group: Group, step: int, random: Random) -> float:
        s, (a, b) = _successes(group), group.prior
        return float(s <= self.successes and random.betavariate(a + s, b + len(group.rewards) - s) < self.rate)


@DEMONSTRATIONS.register("dypo")
class Dypo(Demonstrations, frozen=True):
    """Supervised training with this `strength` on prompts without any success, and reinforcement on all others.

    Source: DYPO, arXiv 2604.08926. Its reinforcement, with a contrast between successes and failures, is
    `learner.advantage = "dypo"`. Prompts without any failure are left out by every advantage that compares rewards.
    """

    strength: Annotated[float, Meta(gt=0)] = 1.0

    def weight(self, group: Group, step: int, random: Random) -> float:
        return 0.0 if _successes(group) else self.strength


@DEMONSTRATIONS.register("egspo")
class Egspo(Demonstrations, frozen=True):
    """Solutions of all prompts in the first `warm_up` batches. In every response, only the `share` of the tokens at
    which the policy has the highest entropy keep their whole loss term; the others have `damping` times theirs.

    Source: EGSPO, arXiv 2602.03309. The values are our choice, and the rollouts of the first batches are trained on as
    well.
    """

    warm_up: Annotated[int, Meta(ge=0)] = 20
    share: Annotated[float, Meta(gt=0, le=1)] = 0.2
    damping: Annotated[float, Meta(ge=0, le=1)] = 0.25

    def weight(self, group: Group, step: int, random: Random) -> float:
        return float(step < self.warm_up)

    def gated(self, terms: Tensor, r: Responses, entropies: Tensor) -> Tensor:
        highest = entropies.masked_fill(~r.mask, -1.0).sort(-1, descending=True).values
        min_entropy = highest.gather(-1, (self.share * r.lengths).ceil().long() - 1)
        return terms.where(entropies >= min_entropy, self.damping * terms)


def _successes(group: Group) -> int:
    return int(group.accepted.sum())
