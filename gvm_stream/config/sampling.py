"""The keys of the [sampling] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from gvm_stream.config.section import Section

VLLM_TEMPERATURES = (0.01, 2.0)
"""Lowest and highest temperature of vLLM. It raises lower ones to the lowest without a word, and refuses higher
ones."""
DEFAULT_TOP_K = 256
"""Bound on the tokens that `top_p` and `min_p` keep at a position, unless `top_k` gives one."""
MAX_TOP_K = 4096
StopString = Annotated[str, Meta(min_length=1)]


def max_kept(top_k: int) -> int:
    """Return the bound on the kept tokens of a position. vLLM also keeps those that tie with the last one, as many do
    in bfloat16."""
    return top_k + top_k // 4 + 8


class SamplingSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    temperature: Annotated[float, Meta(gt=0)] = 1.0
    """Sampling temperature."""
    max_tokens: Annotated[int, Meta(ge=1)] = 512
    """Largest length of a response, in tokens."""
    top_p: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """Sample from the likeliest tokens with this total probability."""
    top_k: Annotated[int, Meta(ge=0, le=MAX_TOP_K)] = 0
    """Sample from this number of likeliest tokens. 0: all, or 256 with top_p or min_p. The kept tokens travel with the
    rollout, and the learner normalises over them."""
    min_p: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Sample from the tokens that have at least this share of the highest probability. As in vLLM, min_p is applied
    first, then top_k, then top_p."""
    stop: tuple[StopString, ...] | StopString = ()
    """Strings that end a response as an end token does, in training and evaluations. The token that completes one is
    the last that is trained on."""
    include_stop: bool = False
    """Whether the text that the reward gets ends with the stop string, and not before it."""

    @property
    def stops(self) -> tuple[str, ...]:
        return (self.stop,) if isinstance(self.stop, str) else self.stop

    @property
    def truncates(self) -> bool:
        """Whether tokens are left out of the distribution."""
        return self.top_p < 1 or self.top_k > 0 or self.min_p > 0

    @property
    def effective(self) -> Sampling:
        """Sampling parameters of training rollouts. If any tokens are left out, `top_k` is above 0."""
        top_k = (self.top_k or DEFAULT_TOP_K) if self.truncates else 0
        return Sampling(self.temperature, self.max_tokens, self.top_p, top_k, self.min_p)


class Sampling(NamedTuple):
    """Sampling parameters of a rollout."""

    temperature: float
    max_tokens: int
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
