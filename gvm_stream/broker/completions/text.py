"""Turns kept rollouts into text. Heavy imports happen when the first one is read."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from gvm_stream.config.credentials import shown
from gvm_stream.errors import DataError, plain

if TYPE_CHECKING:
    from gvm_stream.broker.completions.rollout_log import LoggedRollout, LoggedRound
    from gvm_stream.config import Config
    from gvm_stream.tasks.data.prompts import Prompt
    from gvm_stream.tasks.images.store import ImageStore

MAX_CHARACTERS = 4000
"""Length of a text above which pages and tables leave out its middle."""


class ShownRollout(NamedTuple):
    """A rollout as people read it."""

    step: int
    """The training batch, or for an evaluation the number of batches before it."""
    evaluation: bool
    prompt: str
    question: str
    answer: str
    """The gold answer."""
    response: str | None
    """Response text; None if only the verdict was kept."""
    reward: float | None
    """Reward; None if the rollout is unscorable."""
    reason: str
    """Why it has no verdict; empty if it has one."""
    tokens: int
    cut: bool
    """True if the response was truncated at `max_tokens`."""
    version: int | None
    """Policy version that sampled its oldest token."""
    parts: Mapping[str, float] = {}
    """Reward components before their weights."""
    explanation: str = ""
    """The reason that a judge or a reward function has given."""
    images: tuple[str, ...] = ()
    """Paths of the prompt's images."""
    stop_reason: str = ""
    """Why the sampling of its group has stopped."""

    @property
    def listed_parts(self) -> str:
        return ", ".join(f"{plain(name)} {value:g}" for name, value in self.parts.items())

    @property
    def verdict(self) -> str:
        return f"no verdict: {self.reason}" if self.reward is None else f"reward {self.reward:g}"

    @property
    def length(self) -> str:
        return f"{self.tokens:,} tokens" + (", truncated" if self.cut else "")


class RolloutReader:
    def __init__(self, model: str, prompts: Iterable[Prompt], images: ImageStore | None = None) -> None:
        self._images = images
        self._model, self._prompts = model, {prompt.id: prompt for prompt in prompts}

    @cached_property
    def _decode(self) -> Callable[[list[int]], str]:
        return decoder(self._model)

    def read(self, kept: LoggedRound, sample: LoggedRollout) -> ShownRollout:
        """Raise ModelError if there is no tokenizer, and DataError if the prompt is unknown."""
        import numpy as np

        if (prompt := self._prompts.get(sample.prompt)) is None:
            raise DataError(f"{kept.file} has a rollout of {sample.prompt}, which is not a prompt of the run")
        whole = len(sample.tokens) >= 4 * sample.length  # more if an environment has added some
        tokens = np.frombuffer(sample.tokens, "<i4")  # with image ids if a new context repeats the prompt
        return ShownRollout(
            step=kept.step,
            evaluation=kept.evaluation,
            prompt=sample.prompt,
            question=prompt.text,
            answer=prompt.answer,
            response=self._decode(tokens[tokens >= 0].tolist()) if whole else None,
            reward=sample.reward,
            reason=sample.reason,
            tokens=sample.length,
            cut=sample.truncated,
            version=sample.version,
            parts=sample.parts,
            explanation=sample.explanation,
            stop_reason=sample.stop_reason,
            images=tuple(map(str, self._images.paths(prompt.tokens))) if self._images else (),
        )


def _tokenizer_file(model: str) -> Path | None:
    """Return the tokenizer.json in a model's folder or in the hub's cache."""
    if (file := Path(model) / "tokenizer.json").is_file():
        return file
    from huggingface_hub import try_to_load_from_cache

    from gvm_stream.models.files import split_revision

    name, revision = split_revision(model)
    with suppress(OSError, ValueError):  # no name of the hub
        if isinstance(cached := try_to_load_from_cache(name, file.name, revision=revision), str):
            return Path(cached)
    return None


def decoder(model_path: str, *, special_tokens: bool = True) -> Callable[[list[int]], str]:
    """Return a function that decodes token ids. Raise ModelError if there is no tokenizer."""
    if file := _tokenizer_file(model_path):  # without transformers, whose import takes longer than all else here
        from tokenizers import Tokenizer

        fast = Tokenizer.from_file(str(file))
        return lambda ids: str(fast.decode(ids, skip_special_tokens=not special_tokens))
    from gvm_stream.tasks.data.prepare import load_tokenizer, without_torch

    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "critical")  # it would mention that there is no torch
    with without_torch():
        tokenizer = load_tokenizer(model_path)
        tokenizer.decode([])  # what it imports for this, it must import here
    return lambda ids: str(
        tokenizer.decode(ids, skip_special_tokens=not special_tokens, clean_up_tokenization_spaces=False)
    )


def as_text(rollout: ShownRollout) -> str:
    """Return a rollout in lines of which only the first begins at the margin, whatever the model has written."""
    when = f"evaluation after {rollout.step} batches" if rollout.evaluation else f"batch {rollout.step}"
    response = "(only its verdict was kept)" if rollout.response is None else rollout.response
    shown = [plain(f"{when}, {rollout.prompt}: {rollout.verdict}, {rollout.length}")]
    texts = [("prompt", rollout.question), *(("image", path) for path in rollout.images)]
    texts += [("answer", rollout.answer), ("response", response)]
    further = ("parts", rollout.listed_parts), ("reason", rollout.explanation), ("group", rollout.stop_reason)
    texts += [(name, text) for name, text in further if text]
    for name, content in texts:
        for number, line in enumerate(lines(content)):
            shown.append(f"  {'' if number else name:8}  {line}".rstrip())
    return "\n".join(shown) + "\n"


def lines(text: str) -> list[str]:
    """Return the lines of what a model or a data set has written, with all other control characters escaped."""
    return [plain(line) for line in text.split("\n")]


def shortened(text: str, limit: int = MAX_CHARACTERS) -> str:
    left_out, half = len(text) - limit, limit // 2
    return text if left_out <= 0 else f"{text[:half]}\n... {left_out:,} characters ...\n{text[-half:]}"


def decoded(run: Path, config: Config, samples: Sequence[tuple[LoggedRound, LoggedRollout]]) -> list[ShownRollout]:
    """Return samples with their texts. Raise DataError or ModelError if the prompts of the run or the tokenizer of its
    model cannot be read."""
    if not samples:
        return []
    from gvm_stream.tasks.data.prompt_store import load_prompt_set
    from gvm_stream.tasks.images.store import IMAGES, ImageStore

    prompt_set = load_prompt_set(run / "prompts.msgpack")
    reader = RolloutReader(config.model.source, prompt_set.train + prompt_set.heldout, ImageStore(run / IMAGES))
    read = [reader.read(kept, sample)._asdict() for kept, sample in samples]
    return [ShownRollout(**fields) for fields in shown(read, msgspec.to_builtins(config))]
