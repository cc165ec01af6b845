"""Saves, loads and describes prepared prompts. The allocator uses this module, so it imports no large libraries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import msgspec

from gvm_stream.data.prompts import BadRow, PromptSet
from gvm_stream.errors import DataError
from gvm_stream.files import write_atomically

ROWS_SHOWN = 5


def save_prompt_set(prompt_set: PromptSet, path: Path) -> None:
    """Write the prompts atomically to a MessagePack file. Raise StreamError if that fails."""
    write_atomically(path, msgspec.msgpack.encode(prompt_set))


def load_prompt_set(path: Path) -> PromptSet:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=PromptSet)
    except (OSError, msgspec.DecodeError) as error:
        raise DataError(f"prepared prompts cannot be read from {str(path)!r}: {error}") from error


def describe(prompt_set: PromptSet) -> str:
    """Return a text that says how many prompts there are and, for each problem, how many rows were left out.

    The text also gives the numbers of the first rows with each problem.
    """
    first = f"{len(prompt_set.train)} training prompts, {len(prompt_set.heldout)} held-out prompts"
    answered = sum(prompt.answered for prompt in prompt_set.train + prompt_set.heldout)
    cut = describe_cut_tests(sum(prompt.tests_left_out for prompt in prompt_set.train + prompt_set.heldout))
    return "\n".join([first, *describe_answered(answered), *cut, *describe_bad_rows(prompt_set.bad_rows)])


def describe_answered(count: int) -> list[str]:
    """Return a line about the prompts whose conversation continues with an answer, or no line if there are none."""
    noun = "prompt" if count == 1 else "prompts"
    return [f"{count} {noun} went on with an answer of the assistant, which is left out of the prompt"] if count else []


def describe_cut_tests(count: int) -> list[str]:
    noun = "test" if count == 1 else "tests"
    return [f"{count} large {noun} left out of rows that exceed verifier.code.tests_kib"] if count else []


def describe_bad_rows(bad_rows: Sequence[BadRow]) -> list[str]:
    """Return one line for each split and problem, with the number of rows left out and the first row numbers."""
    kinds: dict[tuple[str, str], list[BadRow]] = defaultdict(list)
    for bad in bad_rows:
        kinds[bad.split, bad.problem].append(bad)
    lines = []
    for (split, problem), found in kinds.items():
        rows = ", ".join(str(bad.row) for bad in found[:ROWS_SHOWN]) + (", ..." if len(found) > ROWS_SHOWN else "")
        noun = "row" if len(found) == 1 else "rows"
        lines.append(f"{len(found)} {split} {noun} left out, {problem}: {noun} {rows} ({found[0].detail})")
    return lines
