"""Makes prompts of all rows of a source, and finds its duplicates, conflicts and categories."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from gvm_stream.config import VerifierSection
from gvm_stream.config.data import PromptSource
from gvm_stream.config.verifier import used_kinds
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.categories import Categories
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.decimal_commas import DecimalCommas
from gvm_stream.tasks.data.duplicates import Repeats
from gvm_stream.tasks.data.features import FILE
from gvm_stream.tasks.data.limits import NO_MEMORY
from gvm_stream.tasks.data.prompt_store import ROWS_SHOWN, describe_bad_rows, describe_unused_images
from gvm_stream.tasks.data.prompts import BadRow, Prompt, label
from gvm_stream.tasks.data.row_check import Problem, row_kinds
from gvm_stream.tasks.data.rows.prompt import read_prompts
from gvm_stream.tasks.data.sources import Split, has_semicolons, source_rows
from gvm_stream.tasks.data.template_labels import template_labels
from gvm_stream.tasks.images.marks import SHOWN
from gvm_stream.tasks.images.store import ImageStore
from gvm_stream.tasks.images.unused import UnusedImages
from gvm_stream.verify.gold_answers import NUMBER_READERS


class SourceRows:
    """The rows of a set of prompts, read in the same way for a run and for every check."""

    def __init__(
        self,
        source: PromptSource,
        verifier: VerifierSection,
        split: Split,
        encoder: PromptEncoder | None,
        store: ImageStore | None = None,
    ) -> None:
        """Raise DataError if the source cannot be read."""
        self._source, self._verifier, self._split = source, verifier, split
        encoder = encoder and encoder.with_system(source.data.system)
        rows = source_rows(source, split, entries="reasoning_gym" in used_kinds(verifier), verifier=verifier)
        self.rows: dict[int, Prompt | Problem] = {}
        """Result of each row, by its number."""
        self._columns = Categories(source.data)
        self.unused_images = UnusedImages(getattr(source.data, split))
        numbers, files = DecimalCommas(), list[str | None]()
        try:
            for row, found in read_prompts(source.data, verifier, encoder, split, rows, source.name, store):
                self.rows[row.number] = found
                if isinstance(found, Prompt):
                    self._columns.add(row.columns, found.answer)
                    files.append(row.file or None)
                    if NUMBER_READERS.intersection(row_kinds(row, verifier)):
                        numbers.add(row.number, row.answer)
                if not source.data.images:
                    self.unused_images.add(row.columns)
        except MemoryError:
            raise DataError(f"{source.key} = {getattr(source.data, split)!r} {NO_MEMORY}") from None
        self._ids = [prompt.id for prompt in self.prompts().values()]
        if not source.data.label_columns:
            templates = template_labels(list(self.prompts().values()), encoder.decode) if encoder else {}
            for name, values in {FILE: files, **templates}.items():
                self._columns.add_derived(name, values)
        categories = self._columns.found() if split == "train" and not source.data.label_columns else {}
        self.categories = {name: dict(zip(self._ids, labels, strict=True)) for name, labels in categories.items()}
        """Maps each column that looks like a category, and the id of a prompt, to its value."""
        self.rows |= numbers.problems(lambda: has_semicolons(source.data, split))
        self._repeats = Repeats(self.prompts(), verifier, source.data)
        self.rows |= self._repeats.problems()

    def labels(self, columns: Sequence[str]) -> Iterator[tuple[str, tuple[str | None, ...]]]:
        """Return the id of each prompt with its values in these columns."""
        return zip(self._ids, zip(*map(self._columns.values, columns), strict=True), strict=False)

    def prompts(self) -> dict[int, Prompt]:
        return {row: prompt for row, prompt in self.rows.items() if isinstance(prompt, Prompt)}

    def bad_rows(self) -> list[BadRow]:
        return [
            BadRow(split=label(self._split, self._source.name), row=row, problem=found.problem, detail=found.detail)
            for row, found in self.rows.items()
            if isinstance(found, Problem)
        ]

    def require_no_errors(self) -> None:
        """Raise DataError for the unreadable gold answers, conflicts or duplicates that are configured to be errors."""
        data, key = self._source.data, self._source.key
        unreadable = [bad for bad in self.bad_rows() if bad.problem == "unreadable_gold"]
        if unreadable and self._verifier.bad_golds == "error":
            raise DataError(f'{key}: verifier.bad_golds = "error", and {"; ".join(describe_bad_rows(unreadable))}')
        if self._repeats.conflicts and data.conflicts == "error":
            causes = describe_unused_images(self.unused_images.rows)
            if data.images and not any(SHOWN in prompt.text for prompt in self.prompts().values()):
                causes = ["no row has an image, so data.image_column has to name their column"]
            raise DataError(
                f'{key}: unless data.conflicts = "drop" leaves them out, it is an error that the same prompt has '
                f"different answers in {'; '.join([_pairs(self._repeats.conflicts), *causes])}"
            )
        if self._repeats.duplicates and data.duplicates == "error":
            raise DataError(
                f'{key}: data.duplicates = "error", and the same row is in {_pairs(self._repeats.duplicates)}'
            )


def _pairs(repeats: Mapping[int, int]) -> str:
    more = f" and {len(repeats) - ROWS_SHOWN} more pairs" if len(repeats) > ROWS_SHOWN else ""
    return "rows " + ", ".join(f"{first} and {row}" for row, first in islice(repeats.items(), ROWS_SHOWN)) + more
