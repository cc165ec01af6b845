"""Sampling order for prompts with different frequencies."""

from __future__ import annotations

from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints, from_bytes, to_bytes


class WeightedPromptSampler:
    """Orders prompts by frequency. For a prompt of frequency f, time is divided into windows of length 1/f, and the
    prompt is sampled once in each, at a random moment. With equal frequencies, a window is an epoch."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._draws, self._now = 0, 0.0
        self.frequencies: Floats = np.zeros(0)
        self._due: Floats = np.zeros(0)

    def add(self, count: int, frequency: float) -> None:
        window = np.floor(self._now * frequency)
        self._due = np.concatenate([self._due, (window + self._random(count)) / frequency])
        self.frequencies = np.concatenate([self.frequencies, np.full(count, frequency)])

    def set_frequencies(self, frequencies: Floats) -> None:
        """Change all frequencies. Each prompt is then due within one of its new windows from now."""
        phase = (self._due - self._now) * self.frequencies % 1
        self._due, self.frequencies = self._now + phase / frequencies, frequencies

    def coming(self, usable: Ints, count: int) -> Ints:
        """Return the `count` prompts among `usable` that are due first, or all if there are fewer."""
        due = self._due[usable]
        first = np.argpartition(due, count - 1)[:count] if 0 < count < len(due) else np.arange(len(due))[:count]
        order: Ints = usable[first[np.argsort(due[first], kind="stable")]]
        return order

    def take(self, usable: Ints, count: int) -> list[int]:
        """Return the same prompts as `coming`, and advance each of them to its next window."""
        chosen = self.coming(usable, count)
        if len(chosen):
            frequency, due = self.frequencies[chosen], self._due[chosen]
            self._now = max(self._now, float(due[-1]))
            # A prompt that was retired for a while does not make up for the groups that it has missed.
            window = np.maximum(np.floor(due * frequency) + 1, np.floor(self._now * frequency) - 1)
            self._due[chosen] = (window + self._random(len(chosen))) / frequency
        return [int(position) for position in chosen]

    def _random(self, count: int) -> Floats:
        self._draws += 1
        return np.random.default_rng((self._seed, self._draws)).random(count)

    def state_dict(self) -> dict[str, Any]:
        return {
            "draws": self._draws,
            "now": self._now,
            "frequency": to_bytes(self.frequencies, "<f8"),
            "due": to_bytes(self._due, "<f8"),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._draws, self._now = state["draws"], state["now"]
        self.frequencies = from_bytes(state["frequency"], "<f8")
        self._due = from_bytes(state["due"], "<f8")
