"""Compares the two trainers on a script. A difference passes only if the call has said it, and its cause is there."""

from __future__ import annotations

import io
import math
import os
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from gvm_stream.api.trl_notes import NOTES
from gvm_stream.errors import GvmStreamError
from tests.support.trl_comparison.environments import cut_after_call
from tests.support.trl_comparison.observed import Facts, Group
from tests.support.trl_comparison.ours import run_ours
from tests.support.trl_comparison.reference import run_trl
from tests.support.trl_comparison.scripts import TEXTS, Script

TOLERANCE = 1e-3
"""Largest distance of two vectors, relative to the norm of TRL's."""
ROUNDING = 2e-6
WORDS = {**NOTES, "answered": "went on with an answer of the assistant", "batches": "trainer_state count batches"}


@dataclass
class Outcome:
    refused: str = ""
    equal: list[str] = field(default_factory=list)
    said: dict[str, str] = field(default_factory=dict)
    """The quantities that differ as the call has said, with the name of its note."""
    silent: dict[str, str] = field(default_factory=dict)
    """The other quantities that differ, with both values."""


def compare(script: Script, models: Path) -> Outcome:
    printed, outcome = io.StringIO(), Outcome()
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        log = Path(folder) / "calls"

        def call(name: str) -> dict[str, Any]:
            names = {"__name__": "__main__", "MODELS": str(models), "CALLS": str(log), "OUT": f"{folder}/{name}"}
            exec(script.source, names)
            return names["call"]

        with redirect_stdout(io.StringIO()):
            theirs, groups = run_trl(script, call("trl"), log)
        try:
            with redirect_stdout(printed), redirect_stderr(printed):
                ours = run_ours(script, call("ours"), log, groups, len(theirs["warm-up"]))
        except GvmStreamError as error:
            return Outcome(refused=str(error))
    causes = [(name, of) for name, of in _causes(script, theirs, groups) if WORDS[name] in printed.getvalue()]
    for quantity in sorted(theirs.keys() & ours.keys()):
        if not (difference := _difference(theirs[quantity], ours[quantity])):
            outcome.equal.append(quantity)
        elif note := next((name for name, quantities in causes if quantity in quantities), ""):
            outcome.said[quantity] = note
        else:
            outcome.silent[quantity] = difference
    return outcome


def _difference(theirs: Any, ours: Any) -> str:
    if isinstance(theirs, torch.Tensor):
        if theirs.shape != ours.shape or not torch.equal(theirs.isnan(), ours.isnan()):
            return f"TRL has {theirs[:8].tolist()} of {len(theirs)}, train has {ours[:8].tolist()} of {len(ours)}"
        distance, norm = (theirs - ours).nan_to_num().norm(), theirs.nan_to_num().norm()
        return "" if distance <= TOLERANCE * norm + ROUNDING else f"distance {distance:.3g} at a norm of {norm:.3g}"
    if isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        return next(filter(None, map(_difference, theirs, ours)), "")
    if isinstance(theirs, str) and isinstance(ours, str):
        start = max(0, len(os.path.commonprefix([theirs, ours])) - 60)  # noqa: RUF071
        theirs, ours = theirs[start:], ours[start:]
    return "" if theirs == ours else f"TRL has {theirs!r:.200}, train has {ours!r:.200}"


def _causes(script: Script, theirs: Facts, groups: Sequence[Group]) -> Iterator[tuple[str, list[str]]]:
    """Yield the notes whose cause is in this case, each with the quantities that it may change."""
    has, fields, trained = script.has, script.fields, [group for group in groups if group.split == "train"]
    loss, passes = fields.get("loss_type", "dapo"), fields.get("gradient_accumulation_steps", 1)
    sampled = fields.get("steps_per_generation", passes)
    divided, by_tokens = max(passes, sampled) > 1, loss in ("dapo", "cispo", "bnpo")
    masked = torch.tensor([cut and has("mask_truncated_completions") for one in trained for cut in one.truncated])
    changed = has("yarn", "activation", "weights")
    for name, present, quantities in (
        ("held_out", has("no eval_dataset"), ["training rows"]),
        ("answered", has("answered"), ["prompt tokens", "prompts of rewards", "rewards"]),
        ("framing", has(*TEXTS) and has("rendered with BOS", "appends end"), ["prompt tokens"]),
        ("not_finite", has("not finite"), ["columns of rewards"]),
        ("ends", has(*TEXTS) and has("end of turn"), ["ends of responses"]),
        ("tags", has("tag", "stop"), ["completions of rewards", "rewards"]),
        ("generation_config", has("suppressed"), ["suppressed tokens"]),
        ("batches", sampled > passes, ["trainer_state"]),
        ("batches", sampled > passes and _steps(theirs) % 2, ["learning rates", "warm-up"]),
        ("warmup", has("warmup_steps"), ["warm-up"]),
        ("decay", has("weight_decay"), ["weight decay of embeddings"]),
        ("unscored", any(math.isnan(one) for group in trained for one in group.rewards), ["gradient"]),
        ("skipped", not (theirs["advantages"][~masked].abs() > 1e-7).any(), ["gradient"]),
        ("token_mean", (loss == "bnpo" and divided) or (by_tokens and sampled < passes), ["gradient"]),
        ("entropy", has("entropy_coef") and (divided or not by_tokens), ["gradient"]),
        ("reference", has("beta") and changed and not has("peft_config", "new adapter"), ["gradient"]),
        ("dropout", has("dropout"), ["gradient"]),
        ("router", has("mixtral"), ["gradient"]),
        ("unsaved", has("yarn") and has("gpt_neox"), ["gradient"]),  # it gets a partial_rotary_factor back
        ("environments", has("names environments"), ["whole groups"]),
        ("results", has("tight"), ["truncated"]),
        ("cut_calls", any(map(cut_after_call, groups)), ["completions of rewards", "columns of rewards", "rewards"]),
        ("code", has("hook"), ["gradient"]),
    ):
        if present:
            yield name, quantities


def _steps(facts: Facts) -> int:
    return len(facts["warm-up"]) + len(facts["learning rates"])
