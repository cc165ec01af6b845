"""The prompts and responses of a multi-turn rollout, as the tokens that the learner trains on."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from gvm_stream.producers.engines.base import Completion, Float32, Int32
from gvm_stream.sample import KeptTokens
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED, Span, sampled_spans


class Transcript:
    """The turns of one conversation.

    A turn whose prompt continues the tokens so far adds to them. Any other prompt begins a new context: the environment
    or the chat template has rewritten the conversation.
    """

    def __init__(self, prompt: Sequence[int] = ()) -> None:
        """`prompt` is that of the rollout's group, if the conversation begins with it. It is not repeated."""
        self._context = list(prompt)
        """All tokens of the present context."""
        self.tokens: list[Int32] = []
        self.logprobs: list[Float32] = []
        self.spans: list[Span] = []
        self.kept: list[KeptTokens] = []
        """The kept tokens of each turn, if sampling is truncated."""
        self.length = 0
        self.first_prompt = len(prompt)
        """Length of the first prompt."""

    def continues(self, prompt: Sequence[int]) -> bool:
        return bool(self._context) and list(prompt[: len(self._context)]) == self._context

    def add(self, prompt: Sequence[int], completion: Completion) -> None:
        if not self.spans:
            self.first_prompt = len(prompt)
        if self.continues(prompt):
            self._observe(prompt[len(self._context) :], OBSERVED)
        else:
            self._observe(prompt, CONTEXT)
        self._context = [*prompt, *completion.tokens.tolist()]
        self.tokens.append(completion.tokens)
        self.logprobs.append(completion.logprobs)
        if completion.kept:
            self.kept.append(completion.kept)
        self.spans += [(version, self.length + start, self.length + stop) for version, start, stop in completion.spans]
        self.length += completion.tokens.size

    def _observe(self, tokens: Sequence[int], kind: int) -> None:
        if tokens:
            self.tokens.append(np.array(tokens, np.int32))
            self.logprobs.append(np.zeros(len(tokens), np.float32))
            self.spans.append((kind, self.length, self.length + len(tokens)))
            self.length += len(tokens)


def joined(transcripts: Iterable[Transcript]) -> tuple[Int32, Float32, tuple[Span, ...]]:
    """Return the tokens, log-probs and spans of several conversations, one after the other."""
    tokens: list[Int32] = [np.zeros(0, np.int32)]
    logprobs: list[Float32] = [np.zeros(0, np.float32)]
    spans: list[Span] = []
    length = 0
    for transcript in transcripts:
        tokens += transcript.tokens
        logprobs += transcript.logprobs
        spans += [(version, length + start, length + stop) for version, start, stop in transcript.spans]
        length += transcript.length
    return np.concatenate(tokens), np.concatenate(logprobs), tuple(spans)


def joined_kept(transcripts: Iterable[Transcript], spans: Sequence[Span]) -> KeptTokens | None:
    """Return the kept tokens of the conversations that `joined` has given these spans."""
    turns = [turn for transcript in transcripts for turn in transcript.kept]
    if not (turns and spans):
        return None
    counts = np.zeros(spans[-1][2], np.int32)
    sampled = [position for _, start, stop in sampled_spans(spans) for position in range(start, stop)]
    counts[sampled] = np.concatenate([turn.counts for turn in turns])
    return KeptTokens(np.concatenate([turn.ids for turn in turns]), counts)
