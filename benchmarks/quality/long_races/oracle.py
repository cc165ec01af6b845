"""Prompt selection that knows the pass rates without sampling. It is a bound, and not a method.

A pass rate is taken to be the probability of the row's solution, since the tasks have one right response each.
"""

from __future__ import annotations

import json
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.published.elimination import Elimination
from gvm_stream.allocator.statistics.posterior import Posterior

ROWS_PER_PASS = 32


class Oracle(Elimination, frozen=True, kw_only=True):
    """`elimination` with true pass rates in its draw. Baselines and group sizes keep the estimates."""

    model: str = ""
    folder: str = ""
    """Holds `rows.json`, the training rows, and the run directory `run`."""
    every: int = 50
    """Number of batches after which the rates are computed anew. With 0, the estimates take their place."""
    lean: int = 0
    """Exponent of a further factor 1 - p on a prompt's value. It leans towards hard prompts that can be solved."""

    def chances(self, view: PromptStats) -> Floats:
        if not self.every:
            factor = view.posterior.moment(1, 1 + self.lean) / view.posterior.moment(1, 1)
            return super().chances(replace(view, weight=view.weight * factor))
        rates = _pass_rates(self.model, self.folder, view.step // self.every).of(view.prompts)
        known = replace(view, posterior=Posterior.exactly(rates), groups=view.groups + self.min_visits)
        return super().chances(replace(known, weight=view.weight * (1 - rates) ** self.lean))


class PassRates:
    """Pass rates under the newest weights of a run, each computed when it is first asked for."""

    def __init__(self, model: str, folder: Path) -> None:
        from safetensors.torch import load_file
        from transformers import AutoModelForCausalLM, AutoTokenizer

        self._model, self._tokenizer = AutoModelForCausalLM.from_pretrained(model), AutoTokenizer.from_pretrained(model)
        if published := sorted(folder.glob("run/weights/v*.safetensors")):
            weights = load_file(published[-1])
            self._model = type(self._model).from_pretrained(None, config=self._model.config, state_dict=weights)
        self._model.float().requires_grad_(False)
        self._rows = json.loads((folder / "rows.json").read_bytes())
        self._rates = np.full(len(self._rows), np.nan)

    def of(self, prompts: Ints) -> Floats:
        from benchmarks.quality.long_races.supervised import solution_logprobs

        new = sorted(prompts[np.isnan(self._rates[prompts])], key=lambda i: len(str(self._rows[i])))
        for some in (new[first : first + ROWS_PER_PASS] for first in range(0, len(new), ROWS_PER_PASS)):
            rows = [self._rows[i] for i in some]
            self._rates[some] = solution_logprobs(self._model, self._tokenizer, rows).exp().numpy()
        return self._rates[prompts]


@lru_cache(1)
def _pass_rates(model: str, folder: str, period: int) -> PassRates:
    return PassRates(model, Path(folder))
