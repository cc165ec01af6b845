"""The keys of the [sampling] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from gvm_stream.config.section import Section

VLLM_TEMPERATURES = (0.01, 2.0)
"""Lowest and highest temperature of vLLM. It raises lower ones to the lowest without a word, and refuses higher
ones."""


class SamplingSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    temperature: Annotated[float, Meta(gt=0, description="Sampling temperature.")] = 1.0
    max_tokens: Annotated[int, Meta(ge=1, description="Largest length of a response, in tokens.")] = 512


class Sampling(NamedTuple):
    """How a rollout is sampled."""

    temperature: float
    max_tokens: int
    top_p: float = 1.0
