"""The keys of [verifier.judge] and [verifier.reward_model]."""

from __future__ import annotations

import os
import re
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from gvm_stream.config.credentials import key_in

OPENAI_KEY = "OPENAI_API_KEY"


class JudgeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    url: str = ""
    """Base URL of a chat API of OpenAI's form, usually ending with /v1."""
    model: str = ""
    """Name of the judge's model there."""
    rubric: str = ""
    """What makes a response good, in words."""
    mode: Literal["score", "rank"] = "score"
    """`score`: a call for each response. `rank`: a call for each group, of which the order counts."""
    api_key_env: str = ""
    """Environment variable with the API key. Empty: OPENAI_API_KEY for OpenAI's API, else no key."""
    options: dict[str, Any] = {}
    """Further fields of a request, such as temperature or max_completion_tokens."""
    timeout_s: Annotated[float, Meta(gt=0)] = 45.0
    """Time limit of one request, in seconds."""
    retries: Annotated[int, Meta(ge=0, le=100)] = 4
    """Number of further requests after a failed one."""
    token_cost: Annotated[float, Meta(ge=0)] = 0.1
    """What a token of the judge costs, in generated ones. The allocator plans with it."""

    @property
    def total_s(self) -> float:
        """Time limit of a verdict with all its requests and pauses, in seconds."""
        return (self.retries + 1) * (self.timeout_s + 10)


class RewardModelSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    paths: dict[str, float] = {}
    """Folders or hub names of sequence classifiers, with their weights."""
    label: str = ""
    """Class whose probability is the reward. Empty: the second of two. A model with one output gives its logit."""
    device: Annotated[str, Meta(pattern=r"^(cpu|cuda(:\d+)?)$")] = "cpu"
    """`cpu`; `cuda`, beside each producer's engine; or `cuda:N`, a GPU of their own."""
    batch_tokens: Annotated[int, Meta(ge=1)] = 4096
    """Largest number of tokens in a pass, with padding."""
    format: Literal["auto", "chat", "pair", "text", "response", "trl"] = "auto"
    """What a model reads: prompt and response in its `chat` template, as a `pair` or as one `text`; or the `response`
    alone. `auto` goes by the model. `trl`: TRL's tokens, and without a label its first logit."""


def is_openai(url: str) -> bool:
    """Return whether a URL is of OpenAI's own API, or of one of its regions, over HTTPS."""
    return bool(re.match(r"https://([a-z]+\.)?api\.openai\.com(:443)?(/|$)", url, re.IGNORECASE))


def key_variable(judge: JudgeSection) -> str:
    """Return the environment variable with the key of the judge, or an empty string if it gets none."""
    return judge.api_key_env or (OPENAI_KEY if is_openai(judge.url) else "")


def api_key(judge: JudgeSection) -> str:
    """Return the key of the judge. Raise ConfigError if a variable that the user has named has none."""
    if judge.url and judge.api_key_env:
        return key_in(judge.api_key_env, "verifier.judge.api_key_env")
    return os.environ.get(key_variable(judge), "").strip()
