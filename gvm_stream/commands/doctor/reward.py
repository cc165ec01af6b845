"""Tries reward functions, a judge and reward models on the first prompt."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from gvm_stream.commands.doctor.content import first_prompt
from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.config import Config
from gvm_stream.errors import GvmStreamError
from gvm_stream.methods.whole_groups import MIN_GROUP, group_problem, in_words
from gvm_stream.tasks.data.judged_groups import grouped_parts
from gvm_stream.tasks.images.store import ImageStore
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.reward.history import GUESSED, warns_of_guess
from gvm_stream.verify.verdict import VerdictUnscorable, VerifyItem


def reward(config: Config) -> Finding:
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        return _reward(config, ImageStore(Path(folder)))


def _reward(config: Config, store: ImageStore) -> Finding:
    settings = config.verifier
    try:
        prompt = first_prompt(config, None, store)
        if prompt is None:
            return Finding("warn", "not known: the data cannot be used", "see the data")
        item = VerifyItem(
            answer=prompt.answer,
            response=f"The answer is \\boxed{{{prompt.answer or 1}}}.",
            kind=prompt.verifier,
            prompt=prompt.id,
            question=prompt.text,
            columns=prompt.columns,
            token_ids=[0],
        )
        comparing = grouped_parts(config, [prompt])
        if problem := group_problem(config, comparing):
            return Finding("fail", problem, "docs/rewards.md lists the settings for whole groups")
        with BlockingVerifier(replace(settings, workers=1)) as verifier:
            size = max(MIN_GROUP, round(config.allocation.rollouts_per_prompt))
            group = [item] + [replace(item, response="I do not know.")] * (size - 1)
            verdict = (verifier.evaluate_groups([group], comparing) if comparing else verifier.verify([item]))[0]
    except GvmStreamError as error:
        return Finding("fail", str(error), "docs/rewards.md says what functions get")
    tried = f"a made-up response to {prompt.id}"
    if isinstance(verdict, VerdictUnscorable) and "the judge: " in verdict.reason:
        return Finding("fail", f"{tried} has no verdict: {verdict.reason}", "check verifier.judge and its API key")
    if isinstance(verdict, VerdictUnscorable):
        return Finding("warn", f"{tried} has no verdict: {verdict.reason}", "try real ones with gvm-stream verify one")
    found = f"{tried} gets {verdict.reward:g}" + f"; {in_words(comparing)}" * bool(comparing)
    return Finding("warn", found, GUESSED) if verdict.guessed and warns_of_guess(settings) else Finding("ok", found)
