"""Defines the prepared prompts, which the allocator receives once, before a run starts."""

from __future__ import annotations

import heapq
from collections import defaultdict
from hashlib import blake2b
from typing import Any

import msgspec

from gvm_stream.allocator.types import PromptId


class Prompt(msgspec.Struct, frozen=True, kw_only=True):
    id: PromptId
    """`train-ROW` or `heldout-ROW`, where ROW is the `RawRow.number` of the row. If there are several sets of prompts,
    the name of the set stands before the row. If the id of an added row is taken, it gets a suffix such as `.1`."""
    text: str
    """The prompt as readable text, before the chat template is applied. An image is `[image PATH]`, with its path in
    the run directory, so equal texts have equal images."""
    tokens: bytes
    """Token ids that the engine gets, int32 [P]. The chat template and the BOS token are applied exactly once."""
    answer: str
    verifier: str = ""
    """Verifier that the row names, or an empty string if the configured verifier applies."""
    answered: bool = False
    """Whether the conversation of the row continues with an answer of the assistant, which the prompt leaves out."""
    columns: str = ""
    """JSON object with the columns of the row that the user's reward function takes, or an empty string if the function
    takes neither columns nor the prompt."""
    solution: bytes = b""
    """Token ids of a worked solution, with the end token, int32 [S]; empty if the row has none."""
    labels: tuple[str | None, ...] = ()
    """Values of `data.label_columns`, or else of `PromptSet.categories`."""
    vector: bytes = b""
    """Value of `data.vector_column`, float32 [D]; empty if the row has none."""
    pass_rate: float | None = None
    tests_left_out: int = 0
    """Number of the row's tests that did not fit into `verifier.code.tests_kib`."""


class BadRow(msgspec.Struct, frozen=True, kw_only=True):
    split: str
    row: int
    """Row number, as in `Prompt.id`."""
    problem: str
    """Kind of problem, for example missing_answer, unreadable_gold, unknown_verifier, empty_prompt, too_long, duplicate
    or heldout_in_train."""
    detail: str


class PromptSet(msgspec.Struct, frozen=True, kw_only=True):
    train: tuple[Prompt, ...]
    heldout: tuple[Prompt, ...]
    bad_rows: tuple[BadRow, ...]
    end_tokens: tuple[int, ...]
    """All token ids that the model's files and the tokenizer name as the end of a response."""
    sampled: bool = False
    """Whether `measured` takes a random sample. False in the stored prompts of runs that evaluate the first rows."""
    beyond_size: dict[str, int] = {}
    """Number of an environment's tasks that `environment.size` leaves out, by split."""
    categories: tuple[str, ...] = ()
    """The columns that look like categories, if `data.label_columns` names none."""
    heldout_labels: dict[PromptId, tuple[str | None, ...]] = {}
    """Values of the label columns for the held-out prompts that have any."""
    comparing: tuple[str, ...] = ()
    """The parts of the reward that compare the responses of a group."""
    tools: Any = None
    """The chat template's variable `tools`: the schemas that the prompts show."""
    unused_images: int = 0
    """Number of rows with images in a run without `data.images`."""
    trained_on: int = 0
    """Number of held-out prompts that are training prompts too, of this run or of one that its model has come from."""
    trained_before: int = 0
    """Number of prompts that their hash would hold out, had not such an earlier run trained on them."""
    earlier_sizes: tuple[int, ...] = ()
    """Number of training prompts before each resume that has added some. Those are at the end of `train`."""
    unnamed_set: str = ""
    """The set that the prompts without a set in their id belong to, if `data.train` has become one of several."""


def label(split: str, name: str) -> str:
    """Return how the ids of the prompts of a set begin. `name` is empty if the split has only one set."""
    return f"{split}-{name}" if name else split


def set_of(prompt: PromptId) -> str:
    """Return the name of the set that a prompt belongs to, from its id. It is empty if there is only one set."""
    return prompt.partition("-")[2].rpartition("-")[0]


def measured(prompts: PromptSet, max_prompts: int) -> list[Prompt]:
    """Return the prompts on which the accuracy is measured: a random sample of `max_prompts` of each held-out set.

    The sample depends on the row numbers alone, so runs with any `run.seed` share it, and a larger one contains it.
    """
    sets: dict[str, list[PromptId]] = defaultdict(list)
    for prompt in prompts.heldout:
        sets[set_of(prompt.id)].append(prompt.id)
    chosen: set[PromptId] = set()
    for ids in sets.values():
        chosen.update(heapq.nsmallest(max_prompts, ids, key=_rank) if prompts.sampled else ids[:max_prompts])
    return [prompt for prompt in prompts.heldout if prompt.id in chosen]


def _rank(prompt: PromptId) -> bytes:
    return blake2b(prompt.encode(), digest_size=8).digest()
