"""What differs between two runs. Where both have a checksum of data or of a model, that decides, and no path does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gvm_stream.commands.compare.keys import differing, experiment, other_measures
from gvm_stream.commands.compare.runs import ComparedRun

READING = (
    *("data.source", "data.name", "data.revision", "data.sheet", "data.column_names", "data.prompt_column"),
    *("data.answer_column", "data.choice_columns", "data.choice_answer"),
)
LOCATIONS = {
    "model": ("model.path", "model.revision"),
    "teacher": ("learner.teacher", "learner.teacher_revision"),
    "chat_template": ("data.chat_template",),
    "training_rows": ("data.train", "data.train_split", "data.train_sets", *READING),
    "features": ("data.estimates",),
    "heldout_rows": ("data.heldout", "data.heldout_split", "data.heldout_sets", "eval.prompts", *READING),
}
"""The keys that say where a content was found, by the name of its checksum."""


def differences(runs: Sequence[ComparedRun]) -> dict[str, list[Any]]:
    """Return each run's value of every key and checksum that differs between them."""
    checksums = _shared_checksums(runs)
    changed = differing(checksums)
    same = {key for name in checksums[0] if name not in changed for key in LOCATIONS.get(name, ())}
    values = [
        {key: value for key, value in experiment(run.config).items() if key not in same}
        | {"shares of data.train_sets": _shares(run)}
        | {f"checksum of {name}": checksum for name, checksum in own.items()}
        for run, own in zip(runs, checksums, strict=True)
    ]
    return {key: [own.get(key) for own in values] for key in differing(values)}


def other_measures_of(first: ComparedRun, second: ComparedRun) -> list[str]:
    """Return why the scores of two runs do not mean the same."""
    checksums = _shared_checksums([first, second])
    changed, rows_known = differing(checksums), "heldout_rows" in checksums[0]
    configs = (
        run.config | {"data.chat_template": own.get("chat_template", run.config.get("data.chat_template"))}
        for run, own in zip((first, second), checksums, strict=True)
    )
    reasons = other_measures(*configs, greedy=first.judged_greedily, rows_known=rows_known)
    if "heldout_rows" in changed:
        return ["other held-out prompts (their rows differ)", *reasons]
    # Another model has its own tokenizer and template, so its tokens may differ.
    same_model = not differences([first, second]).keys() & {"checksum of model", *LOCATIONS["model"]}
    if "heldout_tokens" in changed and same_model and not reasons:
        return ["another chat template or tokenizer (the held-out prompts have other tokens)"]
    return reasons


def _shared_checksums(runs: Sequence[ComparedRun]) -> list[dict[str, str]]:
    """Return the checksums that all these runs have."""
    names = [name for name in runs[0].checksums if all(name in run.checksums for run in runs)]
    found = [{name: run.checksums[name] for name in names} for run in runs]
    codes = [run.reward_code for run in runs]
    if all(codes) and len({":" in code for code in codes}) == 1:  # else they are of different releases
        return [own | {"reward_code": code} for own, code in zip(found, codes, strict=True)]
    return found


def _shares(run: ComparedRun) -> dict[str, Any]:
    sets = run.config.get("data.train_sets")
    return (
        {name: one.get("share") for name, one in sets.items() if isinstance(one, dict)}
        if isinstance(sets, dict)
        else {}
    )
