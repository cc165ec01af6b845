"""Spare samples from the next-token distributions that the engine has computed, for later rollouts of a prompt.

A later rollout takes its tokens from here, without a forward pass, for as long as it begins like an earlier one. Every
draw is independent and is used at most once, so the distribution is that of plain sampling. The draws of a prefix take
about a kilobyte, and its logits would take hundreds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import accumulate

import numpy as np

from gvm_stream.producers.engines.base import Float32, Int32, Request

SPARE_DRAWS = 64
"""Number of later rollouts that can pass a prefix before it is computed again."""
MIN_LOGPROB = -math.log(64)
"""Log-prob of a response prefix below which it is not cached, since hardly another rollout would reach it."""
MAX_NODES = 16_384
"""Number of prefixes at which the cache starts over."""
PROMPT_TOKENS = 256
"""Number of tokens of a prompt that take as much memory as a node."""
_NO_TOKENS, _NO_LOGPROBS = np.zeros(0, np.int32), np.zeros(0, np.float32)


@dataclass(eq=False, slots=True)
class DrawNode:
    """A prompt and the beginning of a response, with unused draws of the next token."""

    logprob: float
    """Log-prob of that beginning."""
    tokens: Int32
    logprobs: Float32
    children: dict[int, DrawNode] = field(default_factory=dict)
    requests: int = 0
    """Number of requests that have had the prompt of this node, if it is a root."""
    kept: Int32 | None = None
    """The tokens from which the draws were made, if requests want to know them."""


def sampling_key(request: Request) -> Hashable:
    """Return a value that is equal for requests whose responses have the same distribution."""
    truncation = request.top_p, request.top_k, request.min_p, request.wants_kept
    settings = request.temperature, truncation, request.max_tokens, *request.stop_token_ids
    return request.prompt_tokens.astype(np.int32, copy=False).tobytes(), settings


def kept_along(root: DrawNode, tokens: list[int]) -> list[Int32]:
    """Return the kept tokens at each position of a response that has just been drawn from the cache."""
    if root.kept is None or not tokens:
        return []
    nodes = accumulate(tokens[:-1], lambda node, token: node.children[token], initial=root)
    return [node.kept for node in nodes if node.kept is not None]


class DrawCache:
    """The prefix trees of responses under one policy version."""

    def __init__(self) -> None:
        self._roots: dict[Hashable, DrawNode] = {}
        self._size = 0

    @property
    def full(self) -> bool:
        return self._size >= MAX_NODES

    def root(self, request: Request) -> DrawNode:
        if (key := sampling_key(request)) not in self._roots:
            self._roots[key] = DrawNode(0.0, _NO_TOKENS, _NO_LOGPROBS)
            self._size += 1 + len(request.prompt_tokens) // PROMPT_TOKENS
        self._roots[key].requests += 1
        return self._roots[key]

    def child(self, node: DrawNode | None, token: int, logprob: float) -> DrawNode | None:
        """Return the node after a token, or None if it is not cached."""
        if node is None:
            return None
        if token not in node.children and node.logprob + logprob >= MIN_LOGPROB and not self.full:
            node.children[token] = DrawNode(node.logprob + logprob, _NO_TOKENS, _NO_LOGPROBS)
            self._size += 1
        return node.children.get(token)

    def draw(
        self, root: DrawNode, ended: Callable[[list[int]], object]
    ) -> tuple[list[int], list[float], DrawNode | None]:
        """Sample a response until it has `ended` or no draw is left. Return its tokens, their log-probs and its node.
        The tokens must be used: to sample again only where the cache does not suffice would favour cached responses."""
        tokens: list[int] = []
        logprobs: list[float] = []
        node: DrawNode | None = root
        while node and len(node.tokens) and not ended(tokens):
            tokens.append(int(node.tokens[0]))
            logprobs.append(float(node.logprobs[0]))
            node.tokens, node.logprobs = node.tokens[1:], node.logprobs[1:]
            node = self.child(node, tokens[-1], logprobs[-1])
        return tokens, logprobs, node
