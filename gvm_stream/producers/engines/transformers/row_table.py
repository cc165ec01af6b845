"""The running sequences as tensors with one row each, so that a step needs no Python loop over them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from gvm_stream.producers.engines.base import Float32, Int32, Request


class RowTable:
    """`slots` rows of up to `length` tokens, including the prompt. The caller keeps track of the rows in use."""

    def __init__(self, slots: int, length: int, device: torch.device) -> None:
        self._device = device
        self.tokens = torch.zeros(slots, length, dtype=torch.int64, device=device)
        """Token ids of prompt and response, int64 [slots, length]."""
        self.logprobs = torch.zeros(slots, length, device=device)
        """Log-probs of `tokens`, float32 [slots, length]; undefined for the prompt."""
        self.length = torch.ones(slots, dtype=torch.int64, device=device)
        """Number of tokens so far, int64 [slots]."""
        self.limit = torch.ones(slots, dtype=torch.int64, device=device)
        """Number of tokens at which the row ends, int64 [slots]."""
        self.temperature = torch.ones(slots, device=device)
        """Sampling temperature, float32 [slots]."""
        self.shift = torch.zeros(slots, dtype=torch.int64, device=device)
        """Position minus index of the response's tokens, int64 [slots]; 0 without images."""

    def write(self, first: int, requests: Sequence[Request]) -> None:
        rows = slice(first, first + len(requests))
        width = max(len(request.prompt_tokens) for request in requests)
        prompts = np.zeros((len(requests), width), dtype=np.int64)
        for prompt, request in zip(prompts, requests, strict=True):
            prompt[: len(request.prompt_tokens)] = request.prompt_tokens
        self.tokens[rows, :width] = torch.from_numpy(prompts).to(self._device)
        self.length[rows] = self.index([len(request.prompt_tokens) for request in requests])
        self.limit[rows] = self.length[rows] + self.index([request.max_tokens for request in requests])
        self.temperature[rows] = torch.tensor([request.temperature for request in requests], device=self._device)

    def extend(self, row: int, tokens: Sequence[int], logprobs: Sequence[float]) -> None:
        start = int(self.length[row])
        self.tokens[row, start : start + len(tokens)] = self.index(tokens)
        self.logprobs[row, start : start + len(tokens)] = self.logprobs.new_tensor(logprobs)
        self.length[row] += len(tokens)

    def read(self, rows: Sequence[int]) -> list[tuple[Int32, Float32]]:
        """Return (tokens int32, log-probs float32) of each of `rows` on the CPU, both for prompt and response."""
        index = self.index(rows)
        lengths = self.length[index].tolist()
        tokens = self.tokens[index, : max(lengths)].to("cpu", torch.int32).numpy()
        logprobs = self.logprobs[index, : max(lengths)].cpu().numpy()
        return [(t[:length], p[:length]) for t, p, length in zip(tokens, logprobs, lengths, strict=True)]

    def tokens_at(self, parts: Sequence[tuple[int, range]]) -> list[list[int]]:
        """Return the tokens of each (row, positions), with one transfer from the device."""
        width = self.tokens.shape[1]
        tokens = iter(self.tokens.take(self.index([row * width + at for row, part in parts for at in part])).tolist())
        return [list(islice(tokens, len(part))) for _, part in parts]

    def move(self, sources: Tensor, targets: Tensor) -> None:
        for table in (self.tokens, self.logprobs, self.length, self.limit, self.temperature, self.shift):
            table[targets] = table[sources]

    def lengths(self, rows: int) -> list[int]:
        """Return the number of tokens so far of rows 0 .. rows - 1."""
        lengths: list[int] = self.length[:rows].tolist()
        return lengths

    def chunks(self, rows: Iterable[int], max_tokens: int) -> Iterator[tuple[list[int], int]]:
        """Yield rows of similar length, at most `max_tokens` tokens with their padding, with the greatest length."""
        lengths = self.lengths(len(self.length))
        left = sorted(rows, key=lambda row: -lengths[row])
        while left:
            count = max(1, max_tokens // lengths[left[0]])
            yield left[:count], lengths[left[0]]
            left = left[count:]

    def index(self, values: Sequence[int]) -> Tensor:
        return torch.tensor(values, dtype=torch.int64, device=self._device)
