"""The data that a comparison reads from the report of a run."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from gvm_stream.broker.contents import prompt_checksums
from gvm_stream.broker.history.verdict import RunVerdict, verdict_of
from gvm_stream.broker.stopping.budgets import trained_tokens
from gvm_stream.commands.compare.curves import LearningCurve
from gvm_stream.common.files import INPUTS
from gvm_stream.config.dotted_keys import defaults, dotted
from gvm_stream.config.migrate import completed
from gvm_stream.errors import DataError
from gvm_stream.runner.display.report.file import DAMAGED, REPORT, RunNotEnded, load_report, report_file
from gvm_stream.stream.protocol.membership import is_open
from gvm_stream.stream.report.heldout_scores import Measure, bounded, is_complete, unpaired_margin
from gvm_stream.stream.report.migrate import success_guessed
from gvm_stream.stream.report.schema import HeldoutChange, RunReport, rows_by_reason
from gvm_stream.tasks.data.prompt_store import load_prompt_set

ARMS = CONTROL, ALLOCATION = "control", "allocation"
"""The runs of a file's comparison have directories with the name ARM-SEED."""
RESTARTS = "allocator_restarts", "learners_lost", "producers_lost"

Cost = Literal["tokens", "seconds"]
Amount = Annotated[float, Meta(ge=0, le=1e18)]
Score = Annotated[float, Meta(ge=-1e18, le=1e18)]


class GreedyScores(msgspec.Struct, frozen=True):
    accuracy: Score
    reward: Score
    standard_error: Amount | None = None
    reward_standard_error: Amount | None = None
    samples: Amount = 1


class CurvePoint(msgspec.Struct, frozen=True):
    """An evaluation, as reports of all versions have it."""

    accuracy: Score | None
    standard_error: Amount | None
    samples: Amount
    seconds: Amount
    generated: Amount
    evaluation: Amount
    pass_at_k: dict[Annotated[str, Meta(pattern=r"^[1-9]\d{0,8}$")], Score | None] = {}
    reward: Score | None = None
    """Mean reward; None in reports of versions whose accuracy is the mean reward."""
    reward_standard_error: Amount | None = None
    step: Amount = 0
    planned: Amount = 0
    superseded: bool = False
    greedy: GreedyScores | None = None
    changes: dict[str, HeldoutChange] = {}
    trained: Amount = 0
    """Tokens in the learner's passes until then. A report has them by batch."""

    def by_reward(self) -> CurvePoint:
        if self.reward is None:
            return self
        greedy = self.greedy and replace(
            self.greedy, accuracy=self.greedy.reward, standard_error=self.greedy.reward_standard_error
        )
        error = self.reward_standard_error
        return replace(self, accuracy=self.reward, standard_error=error, pass_at_k={}, greedy=greedy)

    def by_greedy(self) -> CurvePoint:
        """Return the evaluation with its greedy scores in the place of the sampled ones."""
        assert self.greedy
        changes = {name.removeprefix("greedy_"): one for name, one in self.changes.items() if "greedy_" in name}
        return replace(self, **msgspec.structs.asdict(self.greedy), changes=changes)

    @property
    def tokens(self) -> float:
        """Tokens generated for training until then, plus those trained on."""
        return self.generated - self.evaluation + self.trained


class ComparedRun(msgspec.Struct, frozen=True):
    name: str
    outcome: str
    steps: int
    evaluations: list[CurvePoint]
    """Evaluations that have an accuracy."""
    config: dict[str, Any]
    """Values by dotted keys. A key that the run's version did not have has its default."""
    heldout_rows: Literal["all", "sample", "first", "none"] = "all"
    """Rows of the held-out sets that were evaluated. With `first`, these may have been all."""
    success_guessed: bool = False
    reward_code: str = ""
    checksums: dict[str, str] = {}
    """As in `RunReport`."""
    verdicts: dict[str, RunVerdict] = {}
    """The verdict on the run alone, by measure."""
    counts_training: bool = True
    """False if the report does not have the trained tokens."""
    restarted: bool = False
    """Whether the run was resumed or lost a process, which adds to its time."""
    judged_greedily: bool = False
    """Whether `points` are the greedy evaluations."""

    def by_reward(self) -> ComparedRun:
        """Return the run with its held-out rewards in the place of its accuracies."""
        return replace(self, evaluations=[row.by_reward() for row in self.evaluations])

    def without_training(self) -> ComparedRun:
        """Return the run as if its generated tokens were all that it cost."""
        return replace(self, evaluations=[replace(row, trained=0) for row in self.evaluations])

    @property
    def greedy_points(self) -> list[CurvePoint]:
        """The greedy evaluations; none unless the first and the last are among them."""
        if self.config.get("eval.temperature") == 0:
            return self.evaluations
        has_ends = self.evaluations[0].greedy and self.evaluations[-1].greedy
        return [row.by_greedy() for row in self.evaluations if row.greedy and has_ends]

    def greedy_can_judge(self, measure: Measure) -> bool:
        verdict = self.verdicts.get(measure)
        return bool(self.greedy_points) and not (verdict and verdict.greedy_misleads)

    @property
    def points(self) -> list[CurvePoint]:
        """The evaluations by which the run is judged."""
        return self.greedy_points if self.judged_greedily else self.evaluations

    @property
    def seed(self) -> str:
        return str(self.config.get("run.seed"))

    def margin(self, measure: Measure) -> float:
        """Return half the width of the interval of the run's change; infinity if it has none."""
        first, *_, last = self.points
        if paired := last.changes.get(measure):
            return paired["mean"] - paired["low"]
        ends = ((row.accuracy, row.standard_error) for row in (first, last))
        return unpaired_margin(*ends, measure=measure) or math.inf

    def curve(self, cost: Cost) -> LearningCurve:
        rows = self.points
        return LearningCurve(
            [getattr(row, cost) for row in rows], [row.accuracy or 0.0 for row in rows], [row.samples for row in rows]
        )


def read_runs(paths: Sequence[Path]) -> tuple[list[ComparedRun], list[str]]:
    """Return the runs that have a curve, each once, and sentences on what is left out. Raise DataError if there is
    no such run, or if a report cannot be used."""
    files = {Path(os.path.realpath(report_file(run))): run for path in paths for run in _runs_in(path)}
    places = [file.parent if file.name == REPORT else file.with_suffix("") for file in files]
    root = os.path.commonpath([place.parent for place in places])
    runs, left_out = [], []
    for path, place in zip(files.values(), places, strict=True):
        name = os.fsencode(place.relative_to(root)).decode(errors="replace")
        try:
            run = _read(path, name)
        except RunNotEnded:
            if len(files) == 1:
                raise
            left_out.append(f"{name} is left out: it has not ended, or was killed, and has no {REPORT} yet.")
            continue
        if run.outcome != "finished" and path not in paths:  # it was found in the folder of a comparison
            left_out.append(f"{name} is left out: it has not used up its budget ({run.outcome}).")
        elif run.evaluations[1:] and run.evaluations[0].step:
            left_out.append(f"{name} is left out: its first evaluation is of another measure, or lacks verdicts.")
        elif len(run.evaluations) > 1:
            runs.append(run)
            if is_open(place):
                left_out.append(f"{name} was resumed and has not ended since: batches after {run.steps} are left out.")
        elif run.heldout_rows == "none":
            left_out.append(f"{name} is left out: it has no held-out prompts, and so no evaluations.")
        else:
            left_out.append(f"{name} is left out: it has fewer than two evaluations ({run.outcome}).")
    if not runs:
        raise DataError(f"there is no run to compare: {' '.join(left_out)}")
    return runs, left_out


def _runs_in(path: Path) -> list[Path]:
    """Return the runs in the folder of a file's comparison, with the control's first. Any other path is one run."""
    if os.path.exists(path / "config.json") or os.path.exists(report_file(path)):
        return [path]
    return [run for arm in ARMS for run in sorted(path.glob(f"{arm}-*"))] or [path]


def _read(path: Path, name: str) -> ComparedRun:
    report = load_report(path)
    given = {
        "name": name,
        "outcome": report["outcome"],
        "steps": report.get("steps"),
        "heldout_rows": _heldout_rows(report),
        "success_guessed": success_guessed(report),
        "reward_code": report.get("reward_code", ""),
        "checksums": report.get("checksums", {}),
        "evaluations": report["history"].get("evaluations"),
        "config": {**defaults(), **_without_own_folder(dotted(completed(report["config"]))), **_fitted(report)},
    }
    try:
        run = msgspec.convert(given, ComparedRun)
    except msgspec.ValidationError as error:
        raise DataError(f"{report_file(path)} is damaged or of another version of gvm-stream: {error}") from error
    valid = [row for row in run.evaluations if is_complete(row.samples, row.planned) and not row.superseded]
    rows = [replace(row, changes=bounded(row.changes)) for row in valid if row.accuracy is not None]
    run = _with_costs(replace(run, evaluations=rows), report)
    if not run.checksums and (file := report_file(path)).name == REPORT:
        with suppress(DataError, *DAMAGED):  # an earlier release wrote none, but its folder has the prompts
            prompts = load_prompt_set(file.with_name("prompts.msgpack"))
            run = replace(run, checksums=prompt_checksums(prompts, run.config["eval.prompts"], run.config["run.dir"]))
    with suppress(*DAMAGED):  # a damaged entry only loses a note
        run = replace(run, verdicts={measure: verdict_of(report, measure) for measure in get_args(Measure)})
    with suppress(*DAMAGED):
        run = replace(run, restarted=any(report["faults"].get(fault) for fault in RESTARTS))
    return run


def _with_costs(run: ComparedRun, report: RunReport) -> ComparedRun:
    """Add the trained tokens, and count time from the first evaluation: the start depends on what is cached."""
    trained: list[float] = []
    with suppress(*DAMAGED):
        trained = msgspec.convert(trained_tokens(report), list[Amount])
    rows = [
        replace(row, trained=sum(trained[: int(row.step)]), seconds=max(0.0, row.seconds - run.evaluations[0].seconds))
        for row in run.evaluations
    ]
    return replace(run, evaluations=rows, counts_training=any(trained))


def _fitted(report: RunReport) -> dict[str, int]:
    """Return the number of evaluated prompts, if the run's time has lowered it."""
    return {"eval.prompts": prompts} if (prompts := report.get("heldout_fitted")) else {}


def _heldout_rows(report: RunReport) -> str:
    if report.get("heldout_prompts") == 0:
        return "none"
    if not report.get("heldout_sampled"):
        return "first"
    with suppress(*DAMAGED):  # a damaged entry only loses a note
        if "not_evaluated" in rows_by_reason(report):
            return "sample"
    return "all"


def _without_own_folder(config: dict[str, Any]) -> dict[str, Any]:
    """Every run of `gvm_stream.train` has its own copies of data and rewards. Their names alone tell them apart."""
    folder = json.dumps(Path(str(config.get("run.dir"))).name).strip('"')  # `run.dir` may be relative
    own = rf'"(?:[^"]*/)?{re.escape(folder)}/{INPUTS}/'
    return dict(json.loads(re.sub(own, f'"{INPUTS}/', json.dumps(config))))
