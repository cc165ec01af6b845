"""The working time of an engine, divided between prefill and decoding."""

from __future__ import annotations

import numpy as np

from gvm_stream.stream.protocol.messages import EngineTime

MEMORY_S = 120.0
"""Working time after which the weight of a step in the fit has decayed to 1/e."""


class EngineTimer:
    """One step of an engine may compute prompts and generate tokens, so the cost of a prompt token is the slope of a
    least-squares fit: seconds = a + b x prompt tokens + c x computed tokens. The rest of the time is decoding's."""

    def __init__(self) -> None:
        self._totals = EngineTime()
        self._steps: list[np.typing.NDArray[np.float64]] = []
        self._products = np.zeros((3, 4))
        self._open = np.zeros(5)
        """Steps, prompt tokens, computed tokens, seconds and shared tokens since an unfinished prefill began."""

    def step(
        self, seconds: float, prefilled: int, generated: int, *, prefilling: bool = False, shared: int = 0
    ) -> None:
        """Count a step, of whose `generated` tokens the `shared` ones were not computed. The steps of a chunked prefill
        are one observation, since only the last reports its tokens."""
        self._open += (1, prefilled, generated - shared, seconds, shared)
        if prefilled or not prefilling:
            self._steps.append(self._open)
            self._open = np.zeros(5)

    def update(self, seconds: float) -> None:
        """Count the time of a weight update."""
        self._totals += EngineTime(update_seconds=seconds)

    def totals(self) -> EngineTime:
        if self._steps:
            steps, self._steps = np.array(self._steps), []
            _, prefilled, computed, seconds, shared = steps.sum(0).tolist()
            self._products = np.exp(-seconds / MEMORY_S) * self._products + steps[:, :3].T @ steps[:, :4]
            slope = float(np.linalg.lstsq(self._products[:, :3], self._products[:, 3], rcond=None)[0][1])
            prefill = min(max(slope, 0.0) * prefilled, seconds)
            self._totals += EngineTime(
                prefill_seconds=prefill,
                prefilled_tokens=round(prefilled),
                decode_seconds=seconds - prefill,
                generated_tokens=round(computed + shared),
                shared_tokens=round(shared),
            )
        return self._totals
