"""The keys of the [eval] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gvm_stream.config.section import Section


class EvalSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    prompts: Annotated[int, Meta(ge=1)] = 300
    """Number of prompts evaluated of each held-out set, as a fixed random sample."""
    samples: Annotated[int, Meta(ge=1)] = 4
    """Samples of each prompt in the evaluations before and after training."""
    every_steps: Annotated[int, Meta(ge=0)] = 20
    """Number of batches between evaluations during training. 0 means none."""
    curve_samples: Annotated[int, Meta(ge=1)] = 1
    """Samples of each prompt in the evaluations during training."""
    temperature: Annotated[float, Meta(ge=0)] | Literal["auto"] = "auto"
    """Temperature of evaluations. 0: greedy, one sample a prompt. auto: sampling.temperature."""
    greedy: bool = True
    """Whether the evaluations before and after training also decode each prompt greedily. The default is false if you
    set eval.temperature."""
    fit_to_time: bool = True
    """Whether evaluations take fewer than eval.prompts if their measured time would exceed a quarter of
    run.max_seconds. The default is false if you set eval.prompts."""
    top_p: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """Evaluations sample from the likeliest tokens with this total probability."""
    max_tokens: Annotated[int, Meta(ge=0)] = 0
    """Largest length of a response in evaluations. 0: sampling.max_tokens."""
