"""The keys of the [data] section with their defaults, bounds and meanings, and the sets of prompts that they name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import PurePath
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from gvm_stream.config.verifier import VerifierKind

Source = Literal["jsonl", "json", "parquet", "csv", "tsv", "xlsx", "hub", "reasoning_gym"]
Split = Literal["train", "heldout"]
SetName = Annotated[str, Meta(pattern="^[A-Za-z0-9_-]+$", max_length=40)]
ColumnName = Annotated[str, Meta(min_length=1)]
ChoiceAnswer = Literal["from_0", "from_1", "text"]
FILES = ("jsonl", "json", "parquet", "csv", "tsv", "xlsx")
"""Values of `data.source` that are also file name extensions."""
TABLES = ("csv", "tsv", "xlsx")
PLACEHOLDER = re.compile(r"\{\{ *([^{}\s](?:[^{}\n]*[^{}\s])?) *\}\}")
"""The name of a column in `data.prompt_template`. The braces are doubled, so that those of LaTeX and JSON are text."""
CHOICES = ("choices", "options")
"""Usual names of a column with the options of a multiple-choice question."""
LAYOUT_KEYS = ("prompt_template", "choice_columns", "choice_answer", "column_names", "sheet")
"""Keys that only some sets of prompts have a use for."""


class ReasoningGymSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    task: str = ""
    """Name of a reasoning-gym task, for example chain_sum."""
    size: Annotated[int, Meta(ge=1)] = 1024
    """Number of training prompts."""
    heldout_size: Annotated[int, Meta(ge=1)] = 256
    """Number of held-out prompts."""
    seed: Annotated[int, Meta(ge=0)] = 0
    """Training items use the seeds from seed to seed + size - 1, and held-out items the seeds after them."""
    options: dict[str, Any] = {}
    """Options that are passed on to the task's own configuration."""


class HeldoutSet(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One of several sets of prompts. A key that is empty has the value of the same key in [data]."""

    path: Annotated[str, Meta(min_length=1)]
    """File, folder or dataset name of the prompts."""
    source: Literal["", "jsonl", "json", "parquet", "csv", "tsv", "xlsx", "hub"] = ""
    """Where the prompts come from, as in `data.source`."""
    name: str = ""
    """Configuration name of a hub dataset."""
    revision: str = ""
    """Commit, tag or branch of a hub dataset, for this set alone."""
    split: str = ""
    """Split of a hub dataset. If empty, `data.train_split` or `data.heldout_split`."""
    prompt_column: str = ""
    """Column with the prompt."""
    prompt_template: str = ""
    """Prompt made of columns, as in `data.prompt_template`."""
    answer_column: str = ""
    """Column with the gold answer."""
    choice_columns: tuple[ColumnName, ...] = ()
    """Columns with the options."""
    choice_answer: Literal["", ChoiceAnswer] = ""
    """As `data.choice_answer`."""
    column_names: tuple[ColumnName, ...] = ()
    """Columns of a table without a header."""
    sheet: str = ""
    """Name of the sheet of an Excel workbook."""
    verifier: Literal["", VerifierKind] = ""
    """Verifier of all rows of the set. If empty, `verifier.kind`."""
    system: str = ""
    """System message put before chat prompts."""


class TrainSet(HeldoutSet, frozen=True, kw_only=True, forbid_unknown_fields=True):
    share: Annotated[float, Meta(ge=0)] = 0.0
    """How many of the prompts that are sampled come from this set, in proportion to the shares of the others. 0 in all
    sets: the sets are one pool."""


class DataSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    source: Source = "jsonl"
    """Where prompts come from: a file, a Hugging Face dataset (`hub`, given as a local folder or a hub name) or
    reasoning-gym. A file whose name ends in one of these formats is read as such."""
    train: str = ""
    """File, folder or dataset name of the training prompts."""
    heldout: str = ""
    """File, folder or dataset name of the held-out prompts. If empty, a share of the training rows is held out."""
    train_sets: dict[SetName, TrainSet] = {}
    """Several sets of training prompts by name, instead of `train`: [data.train_sets.NAME]."""
    heldout_sets: dict[SetName, HeldoutSet] = {}
    """Several sets of held-out prompts by name, instead of `heldout`: [data.heldout_sets.NAME]. Each has its own
    accuracy."""
    heldout_share: Annotated[float, Meta(ge=0, lt=1)] = 1 / 16
    """Share of the training rows that is held out (by a hash of the prompt) if there are no held-out prompts of their
    own. 0 gives a run without evaluations."""
    heldout_by: Literal["auto", "columns"] = "auto"
    """What makes a training row the same as a held-out one. columns: the prompt and the columns that the reward reads.
    auto: the prompt alone, unless that leaves one of the splits empty."""
    name: str = ""
    """Configuration name of a hub dataset."""
    revision: str = ""
    """Commit, tag or branch of the hub dataset `train`, and of `heldout` if that is the same."""
    train_split: str = "train"
    """Split of a hub dataset that has the training prompts."""
    heldout_split: str = "test"
    """Split of a hub dataset that has the held-out prompts."""
    sheet: str = ""
    """Name of the sheet of an Excel workbook. If empty, the one that it opens with."""
    column_names: tuple[ColumnName, ...] = ()
    """Names of the columns of a table (CSV, TSV, Excel) that has no header, from left to right."""
    prompt_column: Annotated[str, Meta(min_length=1)] = "prompt"
    """Column with the prompt: a text, or a list of chat messages (`role` and `content`, or `from` and `value` as in
    ShareGPT). `a.b` is the member `b` of the objects in column `a`, for all columns."""
    prompt_template: str = ""
    """Prompt made of several columns, instead of `prompt_column`: a text in which {{name}} stands for the value in that
    column, and {{choices}} for the options. All else stays as it is written."""
    answer_column: Annotated[str, Meta(min_length=1)] = "answer"
    """Column with the gold answer, or with a list of answers any of which is right. If there is no column `answer` and
    all conversations end with the assistant's answer, that one is the gold answer. The column `answer` may be missing
    if the reward takes no gold answer."""
    choice_columns: tuple[ColumnName, ...] = ()
    """Multiple choice: the column with the list of options, or one column for each option. The prompt shows them with
    letters, and the gold answer becomes a letter. If empty, the column `choices` or `options` if `prompt_template`
    names it."""
    choice_answer: ChoiceAnswer = "from_0"
    """Multiple choice: whether a gold answer that is a number counts the options from 0 or from 1, or is the text of
    the right option."""
    solution_column: str = ""
    """Column with a worked solution, written as the model should respond, for `learner.demonstrations`. Rows without
    one have no demonstration, and solutions longer than `sampling.max_tokens` are not used."""
    solution_starts: Annotated[int, Meta(ge=0)] = 0
    """Number of first batches whose rollouts start after a part of the solution, which is at most half of it and
    becomes shorter from batch to batch. 0 means that all rollouts start at the prompt."""
    solution_after_failure: bool = False
    """At any time of the run, start the rollouts of a prompt that has failed and never succeeded after a part of its
    solution. The part becomes shorter with every group that has a success, and longer with every other."""
    verifier_column: str = ""
    """Column that names the verifier of each row. If this key or the row's value is empty, `verifier.kind` is used."""
    label_columns: Annotated[tuple[ColumnName, ...], Meta(max_length=16)] = ()
    """Columns with categories, such as task and level, for the prior of a prompt. If it names none, those that look
    like categories are taken (docs/allocation.md)."""
    vector_column: str = ""
    """Column with a number or a list of numbers, such as an embedding, for the prior."""
    pass_rate_column: str = ""
    """Column with an earlier pass rate, 0 to 1, for the prior."""
    estimates: str = ""
    """File from `gvm-stream prompts RUN --json`, whose pass rates this run starts from."""
    format: Literal["chat", "raw"] = "chat"
    """`chat` applies the tokenizer's chat template once. `raw` takes the text as it is; it may be a conversation that
    has already been put through the template."""
    system: str = ""
    """System message put before chat prompts. Empty means none."""
    chat_template: str = ""
    """Chat template in place of the model's own: a Jinja file, or its text. Checkpoints are saved with it."""
    chat_template_kwargs: dict[str, Any] = {}
    """Variables of the chat template, for example {enable_thinking = false}."""
    images: bool = False
    """Give the model the images of the rows (docs/data.md). `init` and `train` set it if needed."""
    image_column: str = ""
    """Column with an image or a list of images. If empty, `images` or `image`."""
    image_urls: bool = False
    """Fetch the images that rows name by http or https URLs, from whatever host they name."""
    processor_kwargs: dict[str, Any] = {}
    """Settings of the model's processor for images, for example {do_image_splitting = false}."""
    max_prompt_tokens: Annotated[int, Meta(ge=1)] = 1024
    """Longest prompt in tokens. Longer prompts are left out and reported."""
    duplicates: Literal["drop", "keep", "error"] = "drop"
    """What to do with rows that have the same prompt and answer. Two spellings of an answer are the same if the
    verifier accepts each for the other."""
    conflicts: Literal["error", "drop", "keep"] = "error"
    """What to do with a prompt whose rows have different answers: stop with an error, leave out all of these rows and
    report them, or keep them as different tasks."""
    reasoning_gym: ReasoningGymSection = ReasoningGymSection()
    convention: Literal["auto", "trl"] = "auto"
    """`trl` treats rows as TRL's trainer does: messages and columns are passed on unchanged, special tokens in prompts
    are real ones, and functions of lists get whole groups. `train` sets it in a call for TRL."""
    whole_rows: bool = False
    """Whether a task is its whole row and needs no prompt. It follows from `environment.agent`."""

    @property
    def feature_keys(self) -> list[str]:
        """The keys for prompt priors that are set."""
        return [
            key for key in ("label_columns", "vector_column", "pass_rate_column", "estimates") if getattr(self, key)
        ]

    @property
    def holds_out_share(self) -> bool:
        """Whether the held-out prompts, if there are any, are split off the training rows."""
        return not prompt_sources(self, "heldout")

    @property
    def placeholders(self) -> list[str]:
        return PLACEHOLDER.findall(self.prompt_template)

    @property
    def option_columns(self) -> tuple[str, ...]:
        """The columns with the options of multiple-choice questions, whichever key names them."""
        return self.choice_columns or tuple(name for name in CHOICES if name in self.placeholders)[:1]

    def file_format(self, path: str) -> str:
        """Return the value of `source` by which a file is read."""
        ending = PurePath(path).suffix[1:].lower()
        return ending if self.source in FILES and ending in FILES else self.source


class PromptSource(NamedTuple):
    """A set of prompts, with the keys that hold for it."""

    name: str
    """Name of the set; empty if the split has only one, which has no name."""
    key: str
    """Key of the configuration that names the set."""
    data: DataSection
    """The section that would describe this set alone."""
    verifier: str = ""
    """Verifier of all rows; empty if it is named elsewhere."""


def prompt_sources(data: DataSection, split: Split) -> list[PromptSource]:
    """Return the sets of prompts of a split. Without held-out prompts of their own, there are none for `heldout`."""
    named: Mapping[str, HeldoutSet] = data.train_sets if split == "train" else data.heldout_sets
    if named:
        return [_source(data, split, name, each) for name, each in named.items()]
    alone = split == "train" or data.heldout or (data.source == "reasoning_gym" and data.heldout_share)
    if split == "heldout" and data.heldout != data.train:
        data = msgspec.structs.replace(data, revision="")
    return [PromptSource("", f"data.{split}", data)] if alone else []


def _source(data: DataSection, split: Split, name: str, own: HeldoutSet) -> PromptSource:
    given: dict[str, Any] = {
        split: own.path,
        "source": own.source,
        "name": own.name,
        f"{split}_split": own.split,
    }
    given |= {key: getattr(own, key) for key in ("prompt_column", "answer_column", "system", *LAYOUT_KEYS)}
    if own.prompt_column:
        data = msgspec.structs.replace(data, prompt_template="")
    alone = msgspec.structs.replace(data, train_sets={}, heldout_sets={}, **{k: v for k, v in given.items() if v})
    alone = msgspec.structs.replace(alone, revision=own.revision or (data.revision if own.path == data.train else ""))
    return PromptSource(name, f"data.{split}_sets.{name}", alone, own.verifier)
