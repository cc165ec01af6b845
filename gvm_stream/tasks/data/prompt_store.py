"""Saves, loads and describes prepared prompts. The allocator uses this module, so it imports no large libraries."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypedDict

import msgspec

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.prompts import BadRow, PromptSet, label, set_of

ROWS_SHOWN = 5


class LeftOut(TypedDict):
    """The rows of one set of prompts that are left out or changed for one reason."""

    reason: str
    """For rows that are left out: `too_long`, `duplicate`, `conflict`, `missing_answer`, `unreadable_gold`,
    `heldout_in_train`, `environment_size` and others. For rows that are changed: `answer_removed`, `tests_removed` and
    `images_removed`. For usable held-out rows beyond `eval.prompts`: `not_evaluated`. For those that are training
    rows too: `trained_on`. If none are held out because an earlier run has trained on them: `trained_before`."""
    split: str
    """`train` or `heldout`, followed by the name of the set if there are several; `all` for changed rows."""
    rows: int
    """Number of rows."""
    text: str
    """Description as a sentence, with the first row numbers."""


def save_prompt_set(prompt_set: PromptSet, path: Path) -> None:
    """Write the prompts atomically to a MessagePack file. Raise StreamError if that fails."""
    write_atomically(path, msgspec.msgpack.encode(prompt_set))


def load_prompt_set(path: Path) -> PromptSet:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=PromptSet)
    except (OSError, msgspec.DecodeError) as error:
        raise DataError(f"prepared prompts cannot be read from {str(path)!r}: {error}") from error


def samples_heldout(path: Path) -> bool:
    """Return False if the file has the prompts of a run that evaluates the first held-out rows."""
    try:
        return load_prompt_set(path).sampled
    except DataError:
        return True


def describe(prompt_set: PromptSet, max_prompts: int | None = None) -> str:
    """Return the number of prompts, and a line for each entry of `left_out`."""
    first = f"{len(prompt_set.train)} training prompts, {len(prompt_set.heldout)} held-out prompts"
    return "\n".join([first, *(entry["text"] for entry in left_out(prompt_set, max_prompts))])


def left_out(prompt_set: PromptSet, max_prompts: int | None = None) -> list[LeftOut]:
    """Return all reasons for which rows are left out or changed. `max_prompts` is `eval.prompts`."""
    return [
        *_changed(prompt_set),
        *_refused(prompt_set.bad_rows),
        *_beyond_size(prompt_set),
        *(_not_evaluated(prompt_set, max_prompts) if max_prompts else ()),
    ]


def _changed(prompt_set: PromptSet) -> Iterator[LeftOut]:
    prompts = prompt_set.train + prompt_set.heldout
    if rows := sum(prompt.answered for prompt in prompts):
        yield LeftOut(reason="answer_removed", split="all", rows=rows, text=describe_answered(rows)[0])
    if tests := [prompt.tests_left_out for prompt in prompts if prompt.tests_left_out]:
        removed, shortened = _counted(sum(tests), "large test"), _counted(len(tests), "row")
        text = f"{removed} left out of {shortened}, to fit verifier.code.tests_kib"
        yield LeftOut(reason="tests_removed", split="all", rows=len(tests), text=text)
    if rows := prompt_set.unused_images:
        yield LeftOut(reason="images_removed", split="all", rows=rows, text=describe_unused_images(rows)[0])
    if rows := prompt_set.trained_on:
        text = f"training has the prompts of {_counted(rows, 'heldout row')} too, so they do not measure generalisation"
        yield LeftOut(reason="trained_on", split="heldout", rows=rows, text=text)
    if (rows := prompt_set.trained_before) and not prompt_set.heldout:
        text = (
            f"{_counted(rows, 'row')} not held out, since the model comes from a run that had them in training; that "
            "leaves none to evaluate on, so give new rows as data.heldout"
        )
        yield LeftOut(reason="trained_before", split="heldout", rows=rows, text=text)


def _refused(bad_rows: Sequence[BadRow]) -> Iterator[LeftOut]:
    kinds: dict[tuple[str, str], list[BadRow]] = defaultdict(list)
    for bad in bad_rows:
        kinds[bad.split, bad.problem].append(bad)
    for (split, problem), found in kinds.items():
        rows = ", ".join(str(bad.row) for bad in found[:ROWS_SHOWN]) + (", ..." if len(found) > ROWS_SHOWN else "")
        noun = "row" if len(found) == 1 else "rows"
        several = len({bad.detail for bad in found}) > 1
        cause = f"row {found[0].row}: " * several + found[0].detail
        text = f"{_counted(len(found), split + ' row')} left out, {problem}: {noun} {rows} ({cause})"
        yield LeftOut(reason=problem, split=split, rows=len(found), text=text)


def _beyond_size(prompt_set: PromptSet) -> Iterator[LeftOut]:
    for split, rows in prompt_set.beyond_size.items():
        text = f"{_counted(rows, split + ' row')} left out: a random sample of environment.size tasks is taken"
        yield LeftOut(reason="environment_size", split=split, rows=rows, text=text)


def _not_evaluated(prompt_set: PromptSet, max_prompts: int) -> Iterator[LeftOut]:
    which = "a fixed random sample of" if prompt_set.sampled else "the first"
    for name, size in Counter(set_of(prompt.id) for prompt in prompt_set.heldout).items():
        if size > max_prompts:
            split, rows = label("heldout", name), size - max_prompts
            text = (
                f"{_counted(rows, split + ' row')} left out of evaluations, which use {which} {max_prompts} of {size} "
                "(eval.prompts)"
            )
            yield LeftOut(reason="not_evaluated", split=split, rows=rows, text=text)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def describe_answered(count: int) -> list[str]:
    """Return a line about the prompts whose conversation continues with an answer, or no line if there are none."""
    text = f"{_counted(count, 'prompt')} went on with an answer of the assistant, which is left out of the prompt"
    return [text] if count else []


def describe_unused_images(rows: int) -> list[str]:
    text = f"the images of {_counted(rows, 'row')} are not used: that needs data.images = true and a model for images"
    return [text] if rows else []


def describe_bad_rows(bad_rows: Sequence[BadRow]) -> list[str]:
    """Return one line for each split and problem, with the number of rows left out and the first row numbers."""
    return [entry["text"] for entry in _refused(bad_rows)]
