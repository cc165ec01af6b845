"""The arguments of a call of `train`, and the errors and notices about them."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from os import PathLike
from typing import Any

from gvm_stream.config.wording import Detail
from gvm_stream.errors import ConfigError, plain

MAX_SHOWN = 80
OUTPUT_DIR = "runs/train"


@dataclass
class Arguments:
    """The arguments of `train`. `keywords` may hold some of the others, by the names that TRL gives them."""

    model: Any
    data: Any
    reward: Any
    eval_data: Any
    recipe: str | None
    output_dir: str | PathLike[str] | None
    resume: object
    config: Any
    args: Any
    peft_config: Any
    keywords: dict[str, object]
    tokenizer: Any = None
    reward_tokenizers: Any = None


class Findings:
    """Collects what is wrong or ignored, so that all of it is reported at once."""

    def __init__(self) -> None:
        self.notes: list[str] = []
        self._problems: list[str] = []
        self._ignored: dict[tuple[str, bool], list[str]] = defaultdict(list)

    def refuse(self, problem: str) -> None:
        self._problems.append(problem)

    def ignore(self, name: str, reason: str, *, detail: bool = False) -> None:
        self._ignored[reason, detail].append(name)

    def conclude(self) -> list[str]:
        """Return the notes for the user. Raise ConfigError with all problems if there are any."""
        if len(self._problems) > 1:
            listed = "; ".join(f"({number}) {problem}" for number, problem in enumerate(self._problems, 1))
            raise ConfigError(f"{len(self._problems)} arguments cannot be used: {listed}")
        if self._problems:
            raise ConfigError(self._problems[0])
        ignored = [
            (Detail if detail else str)(f"Ignored: {', '.join(dict.fromkeys(names))}; {reason}.")
            for (reason, detail), names in self._ignored.items()
        ]
        return [*ignored, *self.notes]


def print_notes(notes: Iterable[str]) -> None:
    sys.stdout.writelines(f"{plain(note)}\n" for note in notes if not isinstance(note, Detail))


def shown(value: object) -> str:
    """Return a value as a message quotes it."""
    text = repr(value)
    return text if len(text) <= MAX_SHOWN else f"{text[:MAX_SHOWN]}..."
