"""The verifier `reward_model`. Responses that arrive during a pass share the next one."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePath

import torch
from cachetools import LRUCache
from transformers.utils.logging import disable_progress_bar

from gvm_stream.common.processes.system import cpu_count
from gvm_stream.config.judges import RewardModelSection
from gvm_stream.models.kernels import avoid_cudnn_attention
from gvm_stream.verify.parts.classifier import Classifier
from gvm_stream.verify.parts.classifier_inputs import Row
from gvm_stream.verify.parts.messages import PartResult
from gvm_stream.verify.reward.result import read_result
from gvm_stream.verify.reward.sums import weighted_sum
from gvm_stream.verify.verdict import Verdict, VerifyItem

CACHED = 100_000


class Batched:
    def __init__(self, model: Classifier) -> None:
        self._model, self._busy = model, asyncio.Lock()
        self._waiting: list[Row] = []
        self._rewards: LRUCache[int, float] = LRUCache(CACHED)
        """Rewards by the hash of the tokens."""

    async def verdict(self, item: VerifyItem) -> Verdict:
        self._waiting.append(row := self._model.encode(item))
        try:
            async with self._busy:
                if item.control or hash(row) not in self._rewards:
                    rows = self._batch_with(row)
                    rewards = []
                    if rows[1:]:
                        with suppress(Exception):  # another row may be the cause, or the memory for all
                            rewards = await asyncio.to_thread(self._model.rewards, rows)
                    if not rewards:
                        rows, rewards = [row], await asyncio.to_thread(self._model.rewards, [row])
                    self._rewards.update(zip(map(hash, rows), rewards, strict=True))
        finally:
            self._waiting.remove(row)
        return read_result(self._rewards[hash(row)], "the reward model gave")

    def _batch_with(self, first: Row) -> list[Row]:
        rows = [first]
        for row in sorted({*self._waiting} - {first}, key=lambda row: abs(len(row.ids) - len(first.ids))):
            if hash(row) not in self._rewards and self._model.fits([*rows, row]):
                rows.append(row)
        return rows


class RewardModels:
    def __init__(self, settings: RewardModelSection) -> None:
        disable_progress_bar()
        avoid_cudnn_attention()
        if "OMP_NUM_THREADS" not in os.environ:
            torch.set_num_threads(max(1, int(cpu_count()) // 2))
        names = [PurePath(path).name for path in settings.paths]
        self._models = [
            (name if names.count(name) == 1 else path, weight, Batched(Classifier(path, settings)))
            for name, (path, weight) in zip(names, settings.paths.items(), strict=True)
        ]

    async def __call__(self, items: Sequence[VerifyItem]) -> PartResult:
        (item,) = items
        summands = [(name, weight, await model.verdict(item)) for name, weight, model in self._models]
        alone = [weight for _, weight, _ in summands] == [1]
        return PartResult([summands[0][2] if alone else weighted_sum(summands)])
