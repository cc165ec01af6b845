"""`gvm-stream rollouts RUN`: show some of the prompts of a run with their responses and verdicts. Heavy imports happen
inside the command."""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gvm_stream.errors import ConfigError, DataError, plain

if TYPE_CHECKING:
    from gvm_stream.broker.rollout_log import LoggedRollout, LoggedRound
    from gvm_stream.config import Config

SHOWN = 10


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

    @property
    def verdict(self) -> str:
        return f"no verdict: {self.reason}" if self.reward is None else f"reward {self.reward:g}"

    @property
    def length(self) -> str:
        return f"{self.tokens:,} tokens" + (", truncated" if self.cut else "")


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream rollouts`."""
    parser.add_argument("run", type=Path, metavar="RUN", help="directory of a run, which may still go on")
    parser.add_argument("--worst", action="store_true", help="those with the lowest reward first, not the newest")
    parser.add_argument("--cut", action="store_true", help="only those that were truncated at max_tokens")
    parser.add_argument("--prompt", metavar="ID", help="only those of one prompt, such as train-17")
    parser.add_argument("--number", type=int, default=SHOWN, metavar="N", help=f"how many (default: {SHOWN})")
    parser.add_argument("--json", action="store_true", help="print one JSON object a line")
    parser.set_defaults(command=_rollouts)


def _rollouts(options: argparse.Namespace, overrides: list[str]) -> int:
    if options.number < 1:
        raise ConfigError(f"--number {options.number}: expected a number above 0")
    import msgspec

    from gvm_stream.broker.rollout_log import read_samples
    from gvm_stream.config.file import load_config

    if not (options.run / "config.json").exists():
        raise DataError(f"{options.run} is not the directory of a run: it has no config.json")
    found = [
        (kept, sample)
        for kept in reversed(read_samples(options.run))
        for sample in kept.samples
        if (sample.truncated or not options.cut) and options.prompt in (None, sample.prompt)
    ]
    if options.worst:
        found.sort(key=lambda pair: math.inf if pair[1].reward is None else pair[1].reward)
    rollouts = decoded(options.run, load_config(options.run / "config.json", overrides), found[: options.number])
    if options.json:
        sys.stdout.writelines(plain(msgspec.json.encode(rollout._asdict()).decode()) + "\n" for rollout in rollouts)
    else:
        sys.stdout.write("\n".join(map(_text, rollouts)) or "No such rollout has been kept.\n")
    return 0


def decoded(run: Path, config: Config, samples: Sequence[tuple[LoggedRound, LoggedRollout]]) -> list[ShownRollout]:
    """Return samples with their texts. Raise DataError or ModelError if the prompts of the run or the tokenizer of its
    model cannot be read."""
    if not samples:
        return []
    import numpy as np

    from gvm_stream.data.store import load_prompt_set

    prompt_set = load_prompt_set(run / "prompts.msgpack")
    prompts = {prompt.id: prompt for prompt in prompt_set.train + prompt_set.heldout}
    decode = _decoder(config.model.source)

    def response(sample: LoggedRollout) -> str | None:
        whole = len(sample.tokens) >= 4 * sample.length  # more if an environment has added some
        return decode(np.frombuffer(sample.tokens, "<i4").tolist()) if whole else None

    return [
        ShownRollout(
            step=kept.step,
            evaluation=kept.evaluation,
            prompt=sample.prompt,
            question=prompts[sample.prompt].text,
            answer=prompts[sample.prompt].answer,
            response=response(sample),
            reward=sample.reward,
            reason=sample.reason,
            tokens=sample.length,
            cut=sample.truncated,
            version=sample.version,
        )
        for kept, sample in samples
    ]


def _decoder(model_path: str) -> Callable[[list[int]], str]:
    """Return a function that decodes token ids, special tokens included. Raise ModelError if there is no tokenizer."""
    file = Path(model_path) / "tokenizer.json"
    if file.is_file():  # without transformers, whose import takes longer than all else here
        from tokenizers import Tokenizer

        fast = Tokenizer.from_file(str(file))
        return lambda ids: str(fast.decode(ids, skip_special_tokens=False))
    from gvm_stream.data.prepare import load_tokenizer, without_torch

    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "critical")  # it would mention that there is no torch
    with without_torch():
        tokenizer = load_tokenizer(model_path)
        tokenizer.decode([])  # what it imports for this, it must import here
    return lambda ids: str(tokenizer.decode(ids, clean_up_tokenization_spaces=False))


def _text(rollout: ShownRollout) -> str:
    """Return a rollout in lines of which only the first begins at the margin, whatever the model has written."""
    when = f"evaluation after {rollout.step} batches" if rollout.evaluation else f"batch {rollout.step}"
    response = "(only its verdict was kept)" if rollout.response is None else rollout.response
    shown = [plain(f"{when}, {rollout.prompt}: {rollout.verdict}, {rollout.length}")]
    for name, content in (("prompt", rollout.question), ("answer", rollout.answer), ("response", response)):
        for number, line in enumerate(lines(content)):
            shown.append(f"  {'' if number else name:8}  {line}".rstrip())
    return "\n".join(shown) + "\n"


def lines(text: str) -> list[str]:
    """Return the lines of what a model or a data set has written, with all other control characters escaped."""
    return [plain(line) for line in text.split("\n")]
