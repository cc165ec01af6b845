"""Reads every training and held-out row once, for what a sample cannot tell: maxima, conflicts and counts."""

from __future__ import annotations

import unicodedata
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from gvm_stream.config import Config
from gvm_stream.config.data import PromptSource, Split, prompt_sources
from gvm_stream.config.verifier import used_kinds
from gvm_stream.tasks.data.categories import Categories
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.duplicates import SEVERAL_ANSWERS, repeat_key, same_answers
from gvm_stream.tasks.data.heldout_split import FEW_PROMPTS, checksum, task_of
from gvm_stream.tasks.data.prompts import BadRow, Prompt, label
from gvm_stream.tasks.data.row_check import Problem, row_kinds
from gvm_stream.tasks.data.rows.prompt import read_prompt, read_prompts
from gvm_stream.tasks.data.sources import RawRow, source_rows
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from gvm_stream.tasks.images.unused import UnusedImages
from gvm_stream.verify.code.gold import read_tests

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOKEN_BYTES = 4
MAX_ANSWER_CHARACTERS = 1 << 16
"""Number of characters of a gold answer whose tokens are counted."""
SPLITS: tuple[Split, ...] = ("train", "heldout")


class Survey:
    """Figures of all usable rows. It keeps a few numbers for each prompt, and no text."""

    def __init__(
        self, config: Config, tokenizer: PreTrainedTokenizerBase, limit_for: Callable[[int], int], *, answers: bool
    ) -> None:
        """`limit_for` returns `data.max_prompt_tokens` for the length of the longest prompt; a prompt that exceeds its
        own limit is too long. With `answers`, the tokens of the gold answers are counted too."""
        self._verifier, self._limit_for = config.verifier, limit_for
        self._encoder = PromptEncoder(tokenizer, data_with_tools(config), source=config.model.source)
        self._tokens = lru_cache(4096)(lambda text: len(tokenizer(text, add_special_tokens=False)["input_ids"]))
        self._tokenizer, self._answers = tokenizer, answers
        self.max_prompt_tokens = limit_for(1)
        self.prompts = self.too_long = 0
        """Number of rows whose prompt fits `max_prompt_tokens`, and of those that fit no limit."""
        self.problem = ""
        """Why the first unusable row is unusable."""
        self.image_tokens = self.bad_images = 0
        """Largest number of image tokens in a prompt, and number of rows that are unusable for their images."""
        self.image_problem = ""
        """The first of these rows, with the reason."""
        self.totals: list[BadRow] = []
        """The rows that sum up other rows."""
        self.answer_tokens = 0
        """Length of the longest gold answer."""
        self.max_tests = self.max_calls = 0
        """Largest number of tests of a programming task: on standard input, and as calls."""
        self.conflicts = 0
        """Number of prompts that a set has several times, with gold answers that differ for the verifier."""
        self.conflicting_rows = self.repeated_rows = 0
        """Number of training rows that repeat a prompt which has a conflict, and one which has none."""
        self.checksums: list[int] = []
        """`checksum` of each distinct training prompt without a conflict."""
        self._sets: dict[Split, list[array[int]]] = {split: [] for split in SPLITS}
        """The checksums of each set, with the duplicates that the run keeps."""
        self.categories: list[str] = []
        """The columns of the training rows that look like categories."""
        self.unused_images = 0
        """Number of rows with images that the model does not get."""
        for split in SPLITS:
            for source in prompt_sources(config.data, split):
                self._read(source, split)

    def again(self, config: Config) -> Survey:
        """Return the survey of the same rows under another configuration."""
        return Survey(config, self._tokenizer, self._limit_for, answers=self._answers)

    @property
    def differs_by_columns(self) -> bool:
        """Whether the training prompts are too few to hold some out, and occur twice or more on average, with other
        values for the reward."""
        prompts = len(set(self.checksums))
        return 2 * prompts <= len(self.checksums) and prompts <= FEW_PROMPTS

    @property
    def rows(self) -> int:
        """Number of training rows before any is held out, with the duplicates that the run keeps."""
        return sum(map(len, self._sets["train"]))

    def split_sizes(self, heldout_share: float) -> tuple[int, list[int]]:
        """Return the number of training prompts, and that of each held-out set that has any."""
        train, heldout = self.rows, [*map(len, self._sets["heldout"])]
        if not heldout:
            heldout = [sum(one < heldout_share * 2**32 for one in checksums) for checksums in self._sets["train"]]
            heldout = [size for size, own in zip(heldout, self._sets["train"], strict=True) if size < len(own)]
            train -= sum(heldout)
        return train, [size for size in heldout if size]

    def _read(self, source: PromptSource, split: Split) -> None:
        verifier, encoder = self._verifier, self._encoder.with_system(source.data.system)
        data = msgspec.structs.replace(source.data, max_prompt_tokens=self._limit_for(1 << 62), solution_column="")
        first: dict[int, tuple[int, int]] = {}  # hash of a prompt with its checksum -> its row and hash of its answer
        respelled: list[tuple[int, int, int]] = []  # that key, a row whose answer has another text, and the first row
        categories, repeats, images = Categories(data), Counter[int](), UnusedImages(getattr(data, split))
        read = partial(read_prompt, data, verifier, encoder if data.images else None, split, name=source.name)
        for row, prompt in read_prompts(data, verifier, encoder, split, self._rows(source, split), source.name):
            if isinstance(prompt, Problem):
                self.too_long += prompt.problem == "too_long"
                self.problem = self.problem or prompt.detail
                if row.total_label:
                    name = label(split, source.name)
                    self.totals.append(BadRow(split=name, row=row.number, problem=prompt.problem, detail=prompt.detail))
                if prompt.problem in ("unreadable_image", "image_count"):
                    self.bad_images += 1
                    self.image_problem = self.image_problem or f"{split} row {row.number}: {prompt.detail}"
                continue
            if data.images:
                self.image_tokens = max(self.image_tokens, int((np.frombuffer(prompt.tokens, "<i4") < 0).sum()))
            else:
                images.add(row.columns)
            if split == "train" and not data.label_columns:
                categories.add(row.columns, prompt.answer)
            kinds = row_kinds(row, verifier)
            self._measure(prompt, code="code" in kinds)
            key = hash(repeat_key(prompt, data)) << 32 | checksum(task_of(prompt, data))
            answer = hash(prompt.answer) if SEVERAL_ANSWERS.isdisjoint(kinds) else 0
            if key in first:
                repeats[key] += 1
            if first.setdefault(key, (row.number, answer))[1] != answer:
                respelled.append((key, row.number, first[key][0]))
        conflicts = self._conflicts(source, split, read, respelled) if respelled else set()
        self.unused_images += images.rows
        self.conflicts += len(conflicts)
        if split == "train":
            self.categories += [name for name in categories.found() if name not in self.categories]
            self.conflicting_rows += sum(rows for key, rows in repeats.items() if key in conflicts)
            self.repeated_rows += sum(rows for key, rows in repeats.items() if key not in conflicts)
        if data.duplicates != "keep":
            repeats.clear()
        usable = [key for key in first if key not in conflicts]
        self.checksums += (key & 0xFFFFFFFF for key in usable if split == "train")
        self._sets[split].append(array("L", (key & 0xFFFFFFFF for key in usable for _ in range(1 + repeats[key]))))

    def _rows(self, source: PromptSource, split: Split) -> Iterator[RawRow]:
        return source_rows(
            source, split, entries="reasoning_gym" in used_kinds(self._verifier), verifier=self._verifier
        )

    def _conflicts(
        self,
        source: PromptSource,
        split: Split,
        read: Callable[[RawRow], Prompt | Problem],
        respelled: list[tuple[int, int, int]],
    ) -> set[int]:
        """Return the keys of the pairs of rows whose answers differ for the verifier. These rows are read again."""
        wanted, golds = {row for _, *rows in respelled for row in rows}, {}
        for row in self._rows(source, split):
            if row.number in wanted and isinstance(found := read(row), Prompt):
                golds[row.number] = Prompt(id="", text="", tokens=b"", answer=found.answer, verifier=found.verifier)
        same = same_answers([(golds[row], golds[first]) for _, row, first in respelled], self._verifier)
        return {key for (key, _, _), agree in zip(respelled, same, strict=True) if not agree}

    def _measure(self, prompt: Prompt, *, code: bool) -> None:
        self.prompts += 1
        if (tokens := len(prompt.tokens) // TOKEN_BYTES) > self.max_prompt_tokens:
            self.max_prompt_tokens = self._limit_for(tokens)
        if code:
            gold = read_tests(prompt.answer)
            self.max_tests = max(self.max_tests, len(gold.tests))
            self.max_calls = max(self.max_calls, len(gold.calls))
        elif self._answers and _max_tokens(answer := prompt.answer[:MAX_ANSWER_CHARACTERS]) > self.answer_tokens:
            self.answer_tokens = max(self.answer_tokens, self._tokens(answer))


def _max_tokens(text: str) -> int:
    """Return an upper bound on the tokens of a text, which spares most answers the tokenizer: one for each byte."""
    return len(text) if text.isascii() else max(len(text.encode()), len(unicodedata.normalize("NFKC", text).encode()))
