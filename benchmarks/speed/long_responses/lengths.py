"""The lengths and outcomes of responses: from published traces, or from a distribution."""

from __future__ import annotations

import gzip
import json
import math
import random
from functools import cache
from pathlib import Path

import msgspec

TRACE, TRACE_CAP = "reasoners_lengths.jsonl.gz", 30_268
MODELS = {"nemotron": "NVIDIA-Nemotron-Nano-9B-v2", "phi": "Phi-4-reasoning"}


class Lengths(msgspec.Struct, frozen=True):
    cap: int
    source: str
    """A name in `MODELS`, `uniform` for 8,000 to 16,000 tokens, or the median of a log-normal distribution."""
    folder: str = ""
    """Where the traces are."""
    unit: int = 1
    """Number of tokens that one token of a message stands for. Lengths are multiples of it."""

    def draw(self, prompt: int, rng: random.Random) -> tuple[int, bool]:
        """Return the length and the success of a response. Traces are scaled to the cap."""
        if self.source in MODELS:
            records = _records(self.folder, self.source)
            length, success = rng.choice(records[prompt % len(records)])
            length *= self.cap / TRACE_CAP
        else:
            uniform, success = self.source == "uniform", rng.random() < _pass_rate(prompt)
            length = rng.uniform(8000, 16000) if uniform else rng.lognormvariate(math.log(int(self.source)), 0.7)
        return self.unit * max(1, round(min(length, self.cap) / self.unit)), bool(success)


@cache
def _pass_rate(prompt: int) -> float:
    return random.Random(prompt).betavariate(0.7, 0.5)


@cache
def _records(folder: str, model: str) -> list[list[tuple[int, int]]]:
    with gzip.open(Path(folder, TRACE)) as lines:
        visits = [one for line in lines for one in json.loads(line)["visits"] if one["model"] == MODELS[model]]
    random.Random(0).shuffle(visits)
    return [list(zip(visit["length"], visit["correct"], strict=True)) for visit in visits]
