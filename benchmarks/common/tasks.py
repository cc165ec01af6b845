"""A task that SmolLM2-135M-Instruct can learn on two cores: its instruction, examples and reward."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import sources

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TRAINING_PROMPTS = 4000
"""More than any run here gets through."""


class Task(NamedTuple):
    read: Callable[[Path], sources.Splits]
    instruction: str
    examples: dict[str, str]
    max_tokens: int
    reward: Callable[[str, str], float]

    def rows(self, folder: Path) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return training and held-out rows. A prompt is a conversation that begins with instruction and examples."""
        before = [{"role": "system", "content": self.instruction}]
        for question, answer in self.examples.items():
            before += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        train, heldout = (
            [row | {"prompt": [*before, {"role": "user", "content": row["prompt"]}]} for row in split]
            for split in self.read(folder)
        )
        return train[:TRAINING_PROMPTS], heldout


def same_words(response: str, answer: str) -> float:
    return float(response.strip().strip('."').lower() == answer.lower())


TASKS = {
    "slots": Task(
        sources.slots,
        "Answer with words copied from the request, and nothing else.",
        {
            'Request: "Find a taxi to Oslo at noon"\nWhat is the city?': "Oslo",
            'Request: "Order two green teas for Ann"\nWhat is the drink?': "green teas",
        },
        12,
        same_words,
    ),
}
