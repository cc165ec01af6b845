"""Policies that choose or weight the prompts. Each prompt gets the same number of rollouts, except with `Cures`."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Literal

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies.base import Capabilities, Outcomes, PromptStats, register
from gvm_stream.allocator.published.upfront import Neyman, Uniform, check_edges
from gvm_stream.allocator.statistics.posterior import Posterior


@register("dapo")
class Dapo(Uniform, frozen=True, kw_only=True):
    """Dynamic sampling of DAPO (arXiv 2503.14476): a group whose responses are all right or all wrong
    is left out and another prompt takes its place, up to `max_tries` times.

    With rewards of two values, the gradient of such a group is zero. So without it the mean over groups keeps its
    direction and grows by 1/P(kept): steps are larger, and take more rollouts.
    """

    max_tries: int = 10
    metric: Literal["success", "reward"] = "success"
    """Quantity that must differ within a group. `reward` is for graded rewards that have no notion of success."""

    def __post_init__(self) -> None:
        if self.max_tries < 1:
            raise ValueError(f"max_tries = {self.max_tries} must be at least 1")

    def refill(self, outcomes: Outcomes, tried: int) -> bool:
        values = outcomes.rewards if self.metric == "reward" else outcomes.accepted
        return tried < self.max_tries and len(np.unique(values)) <= 1


@register("vade")
class Vade(Uniform, frozen=True, kw_only=True):
    """VADE (arXiv 2511.18902): sample the prompts with the greatest information gain p (1-p)^2, with p drawn from the
    posterior (Thompson sampling).

    The posterior decays by the allocator's two-speed memory, not by that of the paper. Prompts are sampled unequally,
    so the objective is that of the prompts chosen, mostly those around p = 1/3.
    """

    def select(self, view: PromptStats, count: int) -> Ints:
        p = view.posterior.sample(view.rng)
        return view.prompts[np.argsort(-p * (1 - p) ** 2, kind="stable")[:count]]


@register("prompt_gdro")
class PromptGdro(Uniform, frozen=True, kw_only=True):
    """Prompt-GDRO (arXiv 2601.19280): prompts are put into bins by their pass rate, and the advantages of a bin are
    multiplied by min(exp(eta S), `max_weight`), where S is its running mean loss. All prompts are sampled alike.

    The loss here is the expected share of failures, from the allocator's discounted counts; the release averages the
    learner's loss. The defaults are those of the released scripts.
    """

    edges: tuple[float, ...] = (0.1, 0.2, 0.4, 0.6, 0.8, 0.9)
    eta: float = 0.65
    max_weight: float = 15.0

    def __post_init__(self) -> None:
        check_edges(self.edges)
        if not (0 <= self.eta <= 100 and self.max_weight >= 1):
            raise ValueError(f"eta = {self.eta} must be from 0 to 100, max_weight = {self.max_weight} at least 1")

    def objective_factors(self, posterior: Posterior) -> Floats:
        p = posterior.mean()
        bins = np.digitize(p, self.edges)
        loss = np.bincount(bins, 1 - p)[bins] / np.bincount(bins)[bins]
        return np.asarray(np.minimum(np.exp(self.eta * loss), self.max_weight))


@register("cures")
class Cures(Neyman, frozen=True, kw_only=True):
    """CurES (arXiv 2510.01037): prompts are drawn in proportion to exp(sqrt(p (1-p)) / temperature), and rollouts are
    allocated by the standard deviation of the gradient, as `Neyman` does.

    p (1-p) is its posterior mean. The released sampler divides by a temperature of at least 100, with which all prompts
    are practically equal. The default here is the value that the release declares and does not use.
    """

    temperature: float = 0.1

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0.001 <= self.temperature < math.inf:
            raise ValueError(f"temperature = {self.temperature} must be a finite number of at least 0.001")

    def select(self, view: PromptStats, count: int) -> Ints:
        chances = np.exp(np.sqrt(view.reward_variance()) / self.temperature)
        chosen: Ints = view.rng.choice(view.prompts, count, replace=False, p=chances / chances.sum())
        return chosen


@register("mmr1")
class Mmr1(Uniform, frozen=True, kw_only=True):
    """Variance-aware sampling of MMR1 (arXiv 2509.21268): the share `weighted` of a batch is drawn in proportion to
    alpha p (1-p) + beta diversity, the rest uniformly.

    p (1-p) is its posterior mean, where the paper has N rollouts of every prompt from time to time. The diversity of a
    prompt's responses is 1 - exp(-H), with their mean entropy H per token, where the paper compares their texts. Both
    are 0 if all responses are equal, and near 1 if they share next to nothing. The prompts of a batch are different, so
    they are drawn without replacement.
    """

    weighted: float = 0.5
    alpha: float = 0.8
    beta: float = 0.2

    def __post_init__(self) -> None:
        if not 0 <= self.weighted <= 1:
            raise ValueError(f"weighted = {self.weighted} must be from 0 to 1")
        if not (0 < self.alpha < math.inf and 0 <= self.beta < math.inf):
            raise ValueError(
                f"alpha = {self.alpha} must be finite and above 0, beta = {self.beta} finite and at least 0"
            )

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), needs_entropies=self.beta * self.weighted > 0)

    def scores(self, view: PromptStats) -> Floats:
        """Return the scores [B] that the weighted share is drawn by."""
        diversity: Floats = -np.expm1(-_entropies(view))
        return self.alpha * view.reward_variance() + self.beta * diversity

    def select(self, view: PromptStats, count: int) -> Ints:
        scores = self.scores(view)
        weighted = round(self.weighted * count)
        first = view.rng.choice(len(scores), weighted, replace=False, p=scores / scores.sum())
        rest = view.rng.choice(np.delete(np.arange(len(scores)), first), count - weighted, replace=False)
        chosen: Ints = view.prompts[np.concatenate([first, rest])]
        return chosen


@register("vi_curl")
class ViCurl(Uniform, frozen=True, kw_only=True):
    """VI-CuRL (arXiv 2602.12579): a curriculum that needs no verifier. Batches are drawn from the most confident
    prompts, those whose responses have the least mean entropy. Their share of all prompts grows linearly from
    `first_share` to 1.

    The paper samples a whole batch and trains on its most confident part. Here the entropies come from earlier groups,
    so no rollout is wasted. A prompt without an earlier group ranks like one drawn at random from the others.
    """

    first_share: float = 0.2
    full_after: int | None = None
    """Number of training batches after which all prompts take part; None to reach this with the last batch."""

    def __post_init__(self) -> None:
        if not 0 < self.first_share <= 1:
            raise ValueError(f"first_share = {self.first_share} must be above 0 and at most 1")
        if self.full_after is not None and self.full_after < 1:
            raise ValueError(f"full_after = {self.full_after} must be at least 1 batch")

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), needs_entropies=True)

    def share(self, view: PromptStats) -> float:
        """Return the share of prompts that the batch is drawn from. Raise ValueError if nothing says when it is 1."""
        full_after = self.full_after
        if full_after is None:
            if view.steps is None:
                raise ValueError("full_after is not set, and vi_curl needs it in a run without an end")
            full_after = max(view.steps - 1, 1)
        return self.first_share + (1 - self.first_share) * min(view.step / full_after, 1.0)

    def select(self, view: PromptStats, count: int) -> Ints:
        max_prompts = max(count, round(self.share(view) * len(view.prompts)))
        # Equal entropies are in random order, because the first prompts of a file are often alike.
        by_entropy = np.lexsort((view.rng.random(len(view.prompts)), _entropies(view)))
        chosen: Ints = view.prompts[view.rng.choice(by_entropy[:max_prompts], count, replace=False)]
        return chosen


def _entropies(view: PromptStats) -> Floats:
    """Return the mean entropies [B]. That of a prompt without one is drawn from the others; 0 if there are none."""
    entropy = np.array(np.broadcast_to(view.entropy, len(view.prompts)))
    unknown = np.isnan(entropy)
    known = entropy[~unknown]
    entropy[unknown] = view.rng.choice(known, int(unknown.sum())) if len(known) else 0.0
    return entropy
