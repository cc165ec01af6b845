"""The keys of the [eval] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gvm_stream.config.section import Section


class EvalSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    prompts: Annotated[
        int, Meta(ge=1, description="Number of prompts evaluated of each held-out set, as a fixed random sample.")
    ] = 300
    samples: Annotated[
        int, Meta(ge=1, description="Samples of each prompt in the evaluations before and after training.")
    ] = 4
    every_steps: Annotated[
        int, Meta(ge=0, description="Number of batches between evaluations during training. 0 means none.")
    ] = 20
    curve_samples: Annotated[
        int, Meta(ge=1, description="Samples of each prompt in the evaluations during training.")
    ] = 1
    temperature: Annotated[
        Annotated[float, Meta(ge=0)] | Literal["auto"],
        Meta(description="Temperature of evaluations. 0: greedy, one sample a prompt. auto: sampling.temperature."),
    ] = "auto"
    greedy: Annotated[
        bool,
        Meta(
            description="Whether the evaluations before and after training also decode each prompt greedily. The "
            "default is false if you set eval.temperature."
        ),
    ] = False
    fit_to_time: Annotated[
        bool,
        Meta(
            description="Whether evaluations take fewer than eval.prompts if their measured time would exceed a "
            "quarter of run.max_seconds. The default is false if you set eval.prompts."
        ),
    ] = False
    top_p: Annotated[
        float, Meta(gt=0, le=1, description="Evaluations sample from the likeliest tokens with this total probability.")
    ] = 1.0
    max_tokens: Annotated[
        int, Meta(ge=0, description="Largest length of a response in evaluations. 0: sampling.max_tokens.")
    ] = 0
