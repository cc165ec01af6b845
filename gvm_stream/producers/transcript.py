"""What a model has seen and said in a rollout with several turns, as the tokens that the learner trains on."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from gvm_stream.producers.engines.base import Completion, Float32, Int32
from gvm_stream.wire.payload import CONTEXT, OBSERVED, Span


class Transcript:
    """The turns of one conversation.

    A turn whose prompt continues the tokens so far adds to them. Any other prompt begins a new context: the environment
    or the chat template has rewritten the conversation.
    """

    def __init__(self) -> None:
        self._context: list[int] = []
        """All tokens of the present context."""
        self._tokens: list[Int32] = []
        self._logprobs: list[Float32] = []
        self._spans: list[Span] = []
        self._length = 0
        self.first_prompt = 0
        """Length of the first prompt."""

    def add(self, prompt: Sequence[int], completion: Completion) -> None:
        if not self._spans:
            self.first_prompt = len(prompt)
        known = len(self._context)
        if known and list(prompt[:known]) == self._context:
            self._observe(prompt[known:], OBSERVED)
        else:
            self._observe(prompt, CONTEXT)
        self._context = [*prompt, *completion.tokens.tolist()]
        self._tokens.append(completion.tokens)
        self._logprobs.append(completion.logprobs)
        self._spans += [
            (version, self._length + start, self._length + stop) for version, start, stop in completion.spans
        ]
        self._length += completion.tokens.size

    @property
    def parts(self) -> tuple[list[Int32], list[Float32], list[Span]]:
        return self._tokens, self._logprobs, self._spans

    def _observe(self, tokens: Sequence[int], kind: int) -> None:
        if tokens:
            self._tokens.append(np.array(tokens, np.int32))
            self._logprobs.append(np.zeros(len(tokens), np.float32))
            self._spans.append((kind, self._length, self._length + len(tokens)))
            self._length += len(tokens)


def joined(transcripts: Iterable[Transcript]) -> tuple[Int32, Float32, tuple[Span, ...]]:
    """Return the tokens, log-probs and spans of several conversations, one after the other."""
    tokens: list[Int32] = [np.zeros(0, np.int32)]
    logprobs: list[Float32] = [np.zeros(0, np.float32)]
    spans: list[Span] = []
    length = 0
    for transcript in transcripts:
        more_tokens, more_logprobs, more_spans = transcript.parts
        tokens += more_tokens
        logprobs += more_logprobs
        spans += [(version, length + start, length + stop) for version, start, stop in more_spans]
        length += sum(part.size for part in more_tokens)
    return np.concatenate(tokens), np.concatenate(logprobs), tuple(spans)
