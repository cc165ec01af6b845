"""Decides what tells the tasks of a data set apart, and which share of them is held out."""

from __future__ import annotations

from collections.abc import Collection

from gvm_stream.config.verifier import used_kinds
from gvm_stream.errors import DataError
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.survey import Survey
from gvm_stream.tasks.data.heldout_split import FEW_PROMPTS

HELD_OUT = 16
"""Number of held-out prompts that is enough for a small data set."""
SHARES = (1 / 16, 1 / 8, 1 / 4, 1 / 2)


def decide_tasks(draft: Draft, survey: Survey) -> Survey:
    """Decide what becomes of rows with the same prompt, and return the survey of the rows as the run will read them."""
    if survey.conflicts:
        few = survey.checksums and survey.conflicting_rows <= len(survey.checksums) + survey.repeated_rows
        if few or survey.unused_images or "python" not in used_kinds(draft.config().verifier):
            draft.decide("data.conflicts", "drop", f"{survey.conflicts:,} prompts occur again with another answer")
        else:
            draft.decide("data.conflicts", "keep", "most rows differ only in their answers, which the reward sees")
            survey = survey.again(draft.config())
    if not survey.checksums:
        conflict = 'every prompt has several answers; expected prompts that tell them apart, or data.conflicts = "keep"'
        where, why = draft.wording.data(draft.config().data.train), conflict if survey.conflicts else survey.problem
        raise DataError(
            f"{where}: no training row can be used: {why}" + "".join(f". {note.rstrip('.')}" for note in draft.notes)
        )
    if survey.differs_by_columns:
        draft.decide("data.heldout_by", "columns", "rows share their prompts, and differ in what the reward reads")
        return survey.again(draft.config())
    if len(survey.checksums) == 1 and "data.duplicates" not in draft:
        draft.decide("data.duplicates", "keep", "there is one task, and a batch takes each of its rows at most once")
        return survey.again(draft.config())
    if len(survey.checksums) <= min(FEW_PROMPTS, survey.repeated_rows) and "data.duplicates" not in draft:
        draft.notes.append(
            f"The rows repeat {len(survey.checksums)} tasks, and a batch takes each at most once. For larger batches, "
            'set data.duplicates = "keep".'
        )
    return survey


def decide_share(draft: Draft, checksums: Collection[int]) -> int:
    """Decide on `data.heldout_share`, and return the number of the `checksums` that it holds out."""

    def held(share: float) -> int:
        count = sum(one < share * 2**32 for one in checksums)
        return count if count < len(checksums) else 0

    data, enough = draft.config().data, max(1, min(HELD_OUT, len(checksums) // 8))
    if data.heldout or data.heldout_sets:
        return 0
    if held(share := next((share for share in SHARES if held(share) >= enough), SHARES[-1])):
        draft.decide("data.heldout_share", share, "of the prompts measure the accuracy and are never trained on")
    elif "data.heldout_share" not in draft:
        draft.decide("data.heldout_share", 0, "there are too few different tasks to hold some out")
        draft.notes.append(
            "There are too few different tasks to hold some out, so the run has no evaluations. To evaluate on the "
            "training prompts, give them as data.heldout (eval_data of train) too."
        )
    return held(draft.config().data.heldout_share)
