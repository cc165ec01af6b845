"""Turns the tasks of an environment into the prompts of a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from gvm_stream.config import Config
from gvm_stream.data.check import Problem, shown_text
from gvm_stream.data.encode import PromptEncoder
from gvm_stream.data.features import with_estimates
from gvm_stream.data.prompts import BadRow, Prompt, PromptSet
from gvm_stream.data.sources import Split
from gvm_stream.data.store import describe_bad_rows
from gvm_stream.environments.messages import Task
from gvm_stream.environments.start import read_tasks
from gvm_stream.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def prepare_tasks(config: Config, tokenizer: PreTrainedTokenizerBase, *, end_tokens: tuple[int, ...]) -> PromptSet:
    """Load the environment and return its tasks as prompts. Raise DataError if it has none for a split.

    Their tokens are those of the text with which a task begins. What the model sees is made by the environment when a
    rollout begins, for example with the descriptions of its tools.
    """
    tasks = read_tasks(config)
    encoder = PromptEncoder(tokenizer, config.data)
    bad_rows: list[BadRow] = []
    train = list(_prompts(config, encoder, "train", tasks.train, bad_rows))
    heldout = list(_prompts(config, encoder, "heldout", tasks.heldout, bad_rows))
    if not tasks.heldout:
        every = max(1, min(round(1 / config.data.heldout_share), len(train)))  # at least one is held out
        heldout = [msgspec.structs.replace(p, id=p.id.replace("train", "heldout")) for p in train[every - 1 :: every]]
        del train[every - 1 :: every]
    for split, prompts in (("training", train), ("held-out", heldout)):
        if not prompts:
            reasons = "; ".join(describe_bad_rows(bad_rows)) or "it has too few tasks"
            raise DataError(f"environment.id = {config.environment.id!r} has no usable {split} task: {reasons}")
    if config.data.estimates:
        train = with_estimates(train, config.data.estimates)
    return PromptSet(train=tuple(train), heldout=tuple(heldout), bad_rows=tuple(bad_rows), end_tokens=end_tokens)


def _prompts(
    config: Config, encoder: PromptEncoder, split: Split, tasks: Sequence[Task], bad_rows: list[BadRow]
) -> Iterator[Prompt]:
    most = config.data.max_prompt_tokens
    for index, task in enumerate(tasks):
        messages = task.messages or [{"role": "user", "content": ""}]
        ids = encoder.encode(messages)
        if not isinstance(ids, Problem) and len(ids) > most:
            ids = Problem("too_long", f"{len(ids)} tokens, data.max_prompt_tokens = {most}")
        if isinstance(ids, Problem):
            bad_rows.append(BadRow(split=split, row=index + 1, problem=ids.problem, detail=ids.detail))
            continue
        yield Prompt(
            id=f"{split}-{index + 1}",
            text=shown_text(messages),
            tokens=np.array(ids, "<i4").tobytes(),
            answer=task.answer,
            columns=msgspec.json.encode({"split": split, "task": index}).decode(),
        )
