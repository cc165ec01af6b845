"""Turns the tasks of an environment into the prompts of a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from gvm_stream.config import Config, DataSection
from gvm_stream.config.data import LAYOUT_KEYS
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.data.added_rows import columns_among
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.features import with_estimates
from gvm_stream.tasks.data.inherited_split import Identity, ancestor_prompts, split_by
from gvm_stream.tasks.data.prompt_store import describe_bad_rows
from gvm_stream.tasks.data.prompts import BadRow, Prompt, PromptSet
from gvm_stream.tasks.data.row_check import Problem, length_problem, shown_text
from gvm_stream.tasks.data.sources import Split
from gvm_stream.tasks.environments.messages import Task, Tasks
from gvm_stream.tasks.environments.start import read_tasks

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

ACROSS_RUNS: tuple[Identity, ...] = (
    lambda prompt: (prompt.text, prompt.answer),
    lambda prompt: columns_among(prompt, {"key"}),
    lambda prompt: columns_among(prompt, {"key", "split", "task"}),
)
"""The ways of `_identities` for the stored prompts of another run."""


def prepare_tasks(config: Config, tokenizer: PreTrainedTokenizerBase, *, end_tokens: tuple[int, ...]) -> PromptSet:
    """Load the environment and return its tasks as prompts. Raise DataError if a split has no usable one.

    Their tokens are those of the text with which a task begins. What the model sees is made by the environment when a
    rollout begins, for example with the descriptions of its tools.
    """
    for key in (*LAYOUT_KEYS, "conflicts"):
        if (value := getattr(config.data, key)) != getattr(DataSection(), key):
            raise ConfigError(
                f"data.{key} = {msgspec.json.encode(value).decode()} has no effect: environment.id = "
                f'"{config.environment.id}" brings its own tasks'
            )
    tasks = read_tasks(config)
    tasks = tasks if config.evaluates else msgspec.structs.replace(tasks, heldout=[])
    encoder = PromptEncoder(tokenizer, config.data)
    bad_rows: list[BadRow] = []
    train = list(_prompts(config, encoder, "train", tasks.train, bad_rows))
    heldout = list(_prompts(config, encoder, "heldout", tasks.heldout, bad_rows))
    same = _identities(tasks)
    inherited = split_by(ACROSS_RUNS, train + heldout, ancestor_prompts(config.model.source))
    by_hash: set[str] = set()
    known_heldout = sum(prompt.id in inherited.trained for prompt in heldout)
    taken = {same[prompt.id]: prompt.id for prompt in heldout}
    leaves_nothing = all(same[prompt.id] in taken for prompt in train)
    one_task = len({same[prompt.id] for prompt in train}) == 1
    if (one_task or not config.data.heldout_share) and (leaves_nothing or not tasks.heldout):
        taken = {}
    elif train and (leaves_nothing or not tasks.heldout):
        detail = "the evaluation set has every training task, so data.heldout_share of these is held out instead"
        bad_rows += [_left_out(prompt, detail) for prompt in heldout]
        by_hash = _share(train, same, config.data.heldout_share)
        share = inherited.share_of(train, by_hash)
        known_heldout = 0
        heldout = [msgspec.structs.replace(p, id=p.id.replace("train", "heldout")) for p in train if p.id in share]
        taken = {same[name]: name.replace("train", "heldout") for name in share}
        train = [prompt for prompt in train if prompt.id not in share]
    twins = [prompt for prompt in train if same[prompt.id] in taken]
    bad_rows += [_left_out(p, f"the same task as {taken[same[p.id]]}") for p in twins]
    train = [prompt for prompt in train if same[prompt.id] not in taken]
    for split, prompts in (("training", train), ("held-out", heldout)):
        if not prompts and (split == "training" or (tasks.heldout and not by_hash)):
            reasons = "; ".join(describe_bad_rows(bad_rows)) or "it has too few tasks"
            raise DataError(f"environment.id = {config.environment.id!r} has no usable {split} task: {reasons}")
    if config.data.estimates:
        train = with_estimates(train, config.data.estimates)
    trained = {same[prompt.id] for prompt in train}
    return PromptSet(
        train=tuple(train),
        heldout=tuple(heldout),
        bad_rows=tuple(bad_rows),
        end_tokens=end_tokens,
        sampled=True,
        trained_on=known_heldout if taken else sum(same[prompt.id] in trained for prompt in heldout),
        trained_before=len(by_hash & inherited.trained),
        beyond_size=tasks.beyond_size,
    )


def _identities(tasks: Tasks) -> dict[str, bytes]:
    """Return a hash for the id of each prompt, which is equal for tasks that are the same.

    As a rule these are tasks with the same opening and answer, whatever else they are labelled with. But games begin
    alike and differ in what the model does not see, such as a seed or just their number.
    """
    splits = {"train": tasks.train, "heldout": tasks.heldout}
    named = {f"{split}-{row}": task for split, some in splits.items() for row, task in enumerate(some, 1)}
    openings = len({repr((task.messages, task.answer)) for task in tasks.train})
    contents = len({task.key for task in tasks.train})
    if contents == 1 < len(tasks.train):
        texts = {name: name for name in named}
    elif 2 * openings > contents or (openings > 1 and all(task.answer for task in tasks.train)):
        texts = {name: repr((task.messages, task.answer)) for name, task in named.items()}
    else:
        texts = {name: task.key for name, task in named.items()}
    return {name: blake2b(text.encode(), digest_size=12).digest() for name, text in texts.items()}


def _share(prompts: Sequence[Prompt], same: dict[str, bytes], share: float) -> set[str]:
    """Return the ids of a share of the different tasks, at least one. The order of the tasks has no influence."""
    different = {same[prompt.id]: prompt.id for prompt in reversed(prompts)}
    return {different[identity] for identity in sorted(different)[: max(1, int(share * len(different)))]}


def _left_out(prompt: Prompt, detail: str) -> BadRow:
    split, _, row = prompt.id.partition("-")
    return BadRow(split=split, row=int(row), problem="heldout_in_train", detail=detail)


def _prompts(
    config: Config, encoder: PromptEncoder, split: Split, tasks: Sequence[Task], bad_rows: list[BadRow]
) -> Iterator[Prompt]:
    max_tokens = config.data.max_prompt_tokens
    for index, task in enumerate(tasks):
        messages = task.messages or [{"role": "user", "content": ""}]
        ids = length_problem(messages, max_tokens) or encoder.encode(messages)
        if not isinstance(ids, Problem) and len(ids) > max_tokens:
            ids = Problem("too_long", f"{len(ids)} tokens, data.max_prompt_tokens = {max_tokens}")
        if isinstance(ids, Problem):
            bad_rows.append(BadRow(split=split, row=index + 1, problem=ids.problem, detail=ids.detail))
            continue
        yield Prompt(
            id=f"{split}-{index + 1}",
            text=shown_text(messages),
            tokens=np.array(ids, "<i4").tobytes(),
            answer=task.answer,
            columns=msgspec.json.encode({"split": split, "task": index, "key": task.key, "data": task.data}).decode(),
        )
