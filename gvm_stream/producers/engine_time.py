"""The working time of an engine, divided between prefill and decoding."""

from __future__ import annotations

import numpy as np

from gvm_stream.wire.messages import EngineTime

MEMORY_S = 120.0
"""Working time after which the weight of a step in the fit has decayed to 1/e."""


class EngineTimer:
    """One step of an engine may compute prompts and generate tokens, so the cost of a prompt token is the slope of a
    least-squares fit: seconds = a + b x prompt tokens + c x generated tokens. The rest of the time is decoding's."""

    def __init__(self) -> None:
        self._totals = EngineTime()
        self._steps: list[tuple[float, float, float, float]] = []
        self._products = np.zeros((3, 4))
        self._open = (0, 0, 0.0)
        """Steps, generated tokens and seconds since an unfinished prefill began."""

    def step(self, seconds: float, prefilled: int, generated: int, *, prefilling: bool = False) -> None:
        """Count a step. The steps of a chunked prefill are one observation, since only the last reports its tokens."""
        steps, generated, seconds = self._open = self._open[0] + 1, self._open[1] + generated, self._open[2] + seconds
        if prefilled or not prefilling:
            self._steps.append((steps, prefilled, generated, seconds))
            self._open = (0, 0, 0.0)

    def update(self, seconds: float) -> None:
        """Count the time of a weight update."""
        self._totals += EngineTime(update_seconds=seconds)

    def totals(self) -> EngineTime:
        if self._steps:
            steps, self._steps = np.array(self._steps), []
            _, prefilled, generated, seconds = steps.sum(0).tolist()
            self._products = np.exp(-seconds / MEMORY_S) * self._products + steps[:, :3].T @ steps
            slope = float(np.linalg.lstsq(self._products[:, :3], self._products[:, 3], rcond=None)[0][1])
            prefill = min(max(slope, 0.0) * prefilled, seconds)
            self._totals += EngineTime(
                prefill_seconds=prefill,
                prefilled_tokens=round(prefilled),
                decode_seconds=seconds - prefill,
                generated_tokens=round(generated),
            )
        return self._totals
