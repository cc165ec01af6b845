"""Tries the user's reward functions on the first prompt."""

from __future__ import annotations

from contextlib import redirect_stdout, suppress
from io import StringIO

from msgspec.structs import replace

from gvm_stream.commands.doctor.content import first_prompt
from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.config import Config
from gvm_stream.config.verifier import functions_of
from gvm_stream.errors import GvmStreamError
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.reward.history import GUESSED
from gvm_stream.verify.reward_function import compares_completions
from gvm_stream.verify.verdict import VerdictUnscorable, VerifyItem


def reward(config: Config) -> Finding:
    settings = config.verifier
    try:
        prompt = first_prompt(config, None)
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
        with BlockingVerifier(replace(settings, workers=1)) as verifier:
            (verdict,) = verifier.verify([item])
    except GvmStreamError as error:
        return Finding("fail", str(error), "docs/rewards.md says what functions get")
    tried = f"a made-up response to {prompt.id}"
    if isinstance(verdict, VerdictUnscorable):
        return Finding("warn", f"{tried} has no verdict: {verdict.reason}", "try real ones with gvm-stream verify one")
    for name, (path, _) in functions_of(settings).items():
        with suppress(Exception), redirect_stdout(StringIO()):  # users' code may not expect the further responses
            if compares_completions(path, item, settings.function_kwargs):
                found = f"{name} compares the completions of a batch, but a run gives it one at a time"
                return Finding("fail", found, "let the reward of a completion depend on that completion alone")
    found = f"{tried} gets {verdict.reward:g}"
    return Finding("warn", found, GUESSED) if verdict.guessed else Finding("ok", found)
