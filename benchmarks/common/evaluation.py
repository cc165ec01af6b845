"""The held-out rewards of a model, found in the same way whichever program has trained it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from benchmarks.common.tasks import MODEL, Task
from gvm_stream.allocator.arrays import Floats
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.producers.engines.base import Completion, Engine, Int32, Request


class Rows:
    """Rows of a task with the tokens of their prompts."""

    def __init__(self, task: Task, rows: Sequence[dict[str, Any]], model: str = MODEL) -> None:
        self.task, self.rows, self._model, self._tokenizer = task, rows, model, load_tokenizer(model)
        chats = self._tokenizer.apply_chat_template([row["prompt"] for row in rows], add_generation_prompt=True)
        self.tokens: list[Int32] = [np.array(ids, np.int32) for ids in chats.input_ids]

    def engine_arguments(self, slots: int, seed: int) -> dict[str, Any]:
        return {
            "model_path": self._model,
            "slots": slots,
            "max_length": max(map(len, self.tokens)) + self.task.max_tokens,
            "end_tokens": [self._tokenizer.eos_token_id],
            "dtype": "float32",
            "device": "cuda" if torch.cuda.is_available() else "cpu",
            "kv_policy": "recompute",
            "seed": seed,
        }

    def request(self, id: int, row: int, *, keep_prompt: bool = False, temperature: float = 1) -> Request:
        tokens, max_tokens = self.tokens[row], self.task.max_tokens
        return Request(
            id=id, prompt_tokens=tokens, max_tokens=max_tokens, temperature=temperature, keep_prompt=keep_prompt
        )

    def reward(self, row: int, done: Completion) -> float:
        """A truncated response has no reward."""
        text = self._tokenizer.decode(done.tokens, skip_special_tokens=True)
        return float(done.finish == "stop" and self.task.reward(text, self.rows[row]["answer"]))

    def rewards(self, engine: Engine, rows: Sequence[int], samples: int, temperature: float = 1) -> Floats:
        """Return the rewards [rows, samples] of an idle engine."""
        found = np.zeros(len(rows) * samples)
        for number in sorted(range(len(found)), key=lambda number: self.tokens[rows[number // samples]].tobytes()):
            engine.submit(self.request(number, rows[number // samples], temperature=temperature))
        while engine.has_work():
            for done in engine.step():
                found[done.id] = self.reward(rows[done.id // samples], done)
        return found.reshape(-1, samples)
