"""Live progress of a run in the terminal, and the summary at its end. Without a terminal, progress is written in plain
lines."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

import trio
from rich.console import Group
from rich.live import Live
from rich.table import Column, Table

from gvm_stream.broker.budgets import ALL_DONE
from gvm_stream.broker.completions.text import ShownRollout, as_text, shortened
from gvm_stream.broker.history.entropy import ADVICE, MEANING, entropy_trend
from gvm_stream.config import BUDGETS, UNLIMITED_STEPS, Config, step_budget
from gvm_stream.display import allocation, terminal
from gvm_stream.display.completions import RecentCompletions, completions_table, spread
from gvm_stream.display.learning_rate import measured_rate, rate_warning
from gvm_stream.display.report.greedy import greedy_note
from gvm_stream.display.reward_prints import RewardPrints
from gvm_stream.display.top_view import TopView, figures, title
from gvm_stream.display.training_reward import training_reward
from gvm_stream.errors import ConfigError, GvmStreamError, plain
from gvm_stream.verify.reward.history import RewardHistory
from gvm_stream.wire.measure import (
    Measure,
    change_in_words,
    estimate,
    heldout_changes,
    measure_of,
    valid_evaluations,
)
from gvm_stream.wire.messages import Status
from gvm_stream.wire.report import BatchReport, CostsReport, EvaluationReport, RunReport

PLAIN_INTERVAL_S = 5.0
"""Seconds between two lines if there is no terminal."""
MAX_ROWS = 8
"""Largest number of processes shown, and of waits. `gvm-stream top` shows all of them."""
FOLLOW_INTERVAL_S = 1.0
"""Seconds between two looks at the prints of reward functions, and at the kept rollouts."""
CHECK_STEP = 4
"""Number of batches after which enough rollouts are kept for `ExtraOutput.check`."""


@dataclass(frozen=True)
class ExtraOutput:
    """Output besides the progress."""

    prints: bool = False
    """Whether to show what reward functions print."""
    completions: int = 0
    """Number of rollouts of the newest batch to print whole, at most every `PLAIN_INTERVAL_S`."""
    check: Callable[[Config], str] | None = None
    """Returns a warning about the kept rollouts. It is called once, after the first batches or at an earlier end."""

    def __post_init__(self) -> None:
        if type(self.completions) is not int or self.completions < 0:
            raise ConfigError(f"{self.completions!r} completions cannot be shown: expected a whole number, 0 or more")


NO_EXTRA = ExtraOutput()


class Progress:
    def __init__(self, config: Config, folder: Path, *, plain: bool, extra: ExtraOutput = NO_EXTRA) -> None:
        self._config, self._folder, self._extra = config, folder, extra
        self._prints: RewardPrints | None = None
        self._recent: list[ShownRollout] = []
        self._console = terminal.PlainConsole(soft_wrap=True, force_jupyter=False)
        self._live = None if plain or not self._console.is_terminal else Live(console=self._console, transient=True)
        self._shown_at = -PLAIN_INTERVAL_S
        self._lines = terminal.ProgressLines()
        self._view = TopView(config.stream.address)
        self._told: set[str] = set()
        """The notes from the status that have been printed."""
        self._paused = self._timed = False
        self._check, self._checkable = extra.check, trio.Event()
        budgets = "".join(f"  {key} {limit:.12g}" for key in BUDGETS if (limit := getattr(config.run, key)))
        steps = "" if config.run.steps == UNLIMITED_STEPS else f"{config.run.steps} "
        self._console.print(
            f"run directory {folder}  policy {config.allocation.policy}  {steps}batches of "
            f"{config.allocation.prompts_per_step} prompts ({'about ' * (config.allocation.policy != 'uniform')}"
            f"{step_budget(config.allocation)} rollouts)  {config.learner.advantage}/{config.learner.loss}{budgets}",
        )

    def __enter__(self) -> Self:
        self._prints = RewardPrints(self._folder) if self._extra.prints else None
        if self._live:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._live:
            self._live.stop()
        if self._prints:
            self._note_all(self._prints.take(last=True))

    def check(self) -> None:
        check, self._check = self._check, None
        if check and (warning := check(self._config)):
            self.note(warning)

    async def check_when_due(self) -> None:
        await self._checkable.wait()
        await trio.to_thread.run_sync(self.check)

    async def follow_prints(self) -> None:
        while self._prints:
            self._note_all(await trio.to_thread.run_sync(self._prints.take))
            await trio.sleep(FOLLOW_INTERVAL_S)

    async def follow_completions(self) -> None:
        recent, printed = RecentCompletions(self._folder, self._config.model.source), -1
        while self._config.run.rollouts_mib and (self._live or self._extra.completions):
            await trio.sleep(FOLLOW_INTERVAL_S)
            committed = self._view.status.step if self._view.status else 0
            try:
                self._recent = await trio.to_thread.run_sync(recent.read, committed)
            except GvmStreamError as error:
                self.note(f"no more completions are shown: {error}")
                return
            if (chosen := spread(self._recent, self._extra.completions)) and chosen[0].step != printed:
                printed = chosen[0].step
                for one in chosen:
                    self._note_all(
                        as_text(one._replace(response=one.response and shortened(one.response))).splitlines()
                    )
                await trio.sleep(PLAIN_INTERVAL_S - FOLLOW_INTERVAL_S)

    def _note_all(self, lines: Sequence[str]) -> None:
        if lines:
            self._console.print(*lines, sep="\n")

    def note(self, text: str) -> None:
        self._console.print(text)

    def show(self, status: Status) -> None:
        now = time.monotonic()
        self._view.saw(status, now)
        if status.step >= CHECK_STEP:
            self._checkable.set()
        notes = [*status.left_out, *[terminal.SELECTED_REWARD] * bool(status.selects_prompts and status.last_step)]
        notes += filter(None, [status.superseded, plain(status.last_step.warning) if status.last_step else ""])
        notes += filter(None, [status.reward_note, allocation.advice(status.variance), status.harm])
        notes += [f"warning: {status.lr_warning}"] * bool(status.lr_warning)
        if status.last_step and (tokens := status.last_step.lowered_tokens):
            notes.append(f"the learner has run out of memory, and continues with passes of at most {tokens} tokens")
        for note in notes + [f"likely wrong: {status.diagnosis}"] * bool(status.diagnosis):
            if note not in self._told:
                self._told.add(note)
                self.note(note)
        if not self._timed and (measured := terminal.measured_pace(status)):
            self._timed = True
            self.note(measured)
        self._note_outage(status)
        if self._live:
            self._live.update(picture(self._view, status, self._console.width, self._recent))
        elif now - self._shown_at >= PLAIN_INTERVAL_S:
            self._shown_at = now
            if line := self._lines.next(status, self._view.rates):
                self._console.print(line)

    def _note_outage(self, status: Status) -> None:
        wait = next((one.what for one in status.waits if one.who == "run" and one.what.startswith("the reward")), "")
        if wait and not self._paused:
            limit = f"verifier.outage_s = {self._config.verifier.outage_s:g} s"
            self.note(f"paused: the run waits up to {limit} for {plain(wait)}")
        elif self._paused and not wait and status.phase != "stopping":
            self.note("the reward works again")
        self._paused = bool(wait)

    def summary(self, report: RunReport, folder: Path) -> None:
        tokens, lag, waited = report["tokens"], report["mean_lag"], report["learner_wait_share"] or 0
        dispositions = ", ".join(
            f"{disposition} {n:,}" for disposition, n in tokens.items() if n and disposition != "generated"
        )
        table = Table.grid(Column(no_wrap=True), Column(overflow="fold"), padding=(0, 2))
        if warning := report.get("harm") or rate_warning(report):
            table.add_row("warning", warning)
        for row in _heldout(report):
            table.add_row(*row)
        for number, entry in enumerate(report.get("left_out", ())):
            table.add_row("" if number else "data", entry["text"])
        table.add_row("entropy", _entropy(report["history"]["steps"]))
        if rate := measured_rate(report):
            table.add_row("learning rate", f"measured; at most {rate:.2g}")
        if missing := terminal.without_verdict(report["without_verdict"]):
            table.add_row("no verdict", missing)
        if problem := report["diagnosis"]:
            table.add_row("likely wrong", problem)
        note = RewardHistory(guessed=report.get("success_guessed", False)).note(self._config)
        if note and note not in self._told:  # a short run may end between two looks at its status
            table.add_row("reward", note)
        table.add_row("responses", _lengths(report["history"]["steps"]))
        table.add_row("training", f"{report['steps']} batches, {report['policy_versions']} policy updates")
        if report["outcome"] == "finished" and report["reason"] != ALL_DONE:
            table.add_row("ended", report["reason"])
        table.add_row("rollouts", f"{report['rollouts']:,}")
        for row in allocation.summary_rows(report):
            table.add_row(*row)
        table.add_row("tokens", f"{tokens['generated']:,} generated: {dispositions}")
        if (judge := report.get("judge")) and judge["calls"]:
            table.add_row("judge", f"{judge['calls']:,} calls, {judge['tokens']:,} tokens")
        table.add_row(
            "time", f"{terminal.duration(report['seconds'])}, {report['tokens_per_second'] or 0:,.0f} tokens/s"
        )
        table.add_row("lag", f"mean {lag}, most {report['max_lag']} batches" if lag is not None else "nothing trained")
        table.add_row("learner", f"waited for rollouts {waited:.0%} of the time")
        if costs := report.get("costs"):
            table.add_row("costs", _costs(costs))
        table.add_row("written", f"{folder / 'report.html'}, {folder / 'report.json'}, {folder / 'checkpoints'}")
        self._console.print(table)


def _heldout(report: RunReport) -> Iterator[tuple[str, str]]:
    """Yield the rows of the summary that are about evaluations."""
    if report.get("heldout_prompts") == 0:
        yield "held-out", "no prompts, so nothing was evaluated"
        yield "training reward", training_reward(report)
        return
    measure, rewards = measure_of(report), report.get("heldout_reward", [])
    values = rewards if measure == "reward" else [report["heldout_before"], report["heldout_after"]]
    yield f"held-out {measure}", "{} before, {} after".format(*map(_mean_of, values, report["heldout_samples"]))
    if measure == "accuracy":
        yield _pass_at_k(report["heldout_pass_at_k"])
    elif errors := report.get("heldout_reward_standard_error"):
        yield "standard error", "{} before, {} after".format(*map(terminal.share, errors))
    for name, text in _by_set(valid := valid_evaluations(report), measure):
        yield f"  {name}", text
    yield from _changes(report, measure)
    if void := [row for row in report["history"]["evaluations"] if row not in valid]:
        yield "not counted", "; ".join(map(_why_not_counted, void[:1] + void[1:][-1:])) + f" ({len(void)} in all)"
    if rewards and rewards != values:
        yield "mean reward", "{} before, {} after".format(*map(terminal.share, rewards))


def _changes(report: RunReport, measure: Measure) -> Iterator[tuple[str, str]]:
    """Yield the change of the sampled measure, and the greedy measure with its change."""
    rows, whole = valid_evaluations(report), None not in (report["heldout_before"], report["heldout_after"])
    changes = heldout_changes(report) if whole else {}
    if measure in changes:
        yield "change", change_in_words(changes[measure])
    ends = [
        next((row.get("greedy") for row in reversed(rows) if row["step"] == step), None)
        for step in (0, report["steps_planned"])
    ]
    if any(ends):
        values = (terminal.share(estimate(end, measure)[0]) if end else "not measured" for end in ends)
        yield f"greedy {measure}", "{} before, {} after".format(*values)
    if greedy := changes.get(f"greedy_{measure}"):
        yield "greedy change", change_in_words(greedy)
    if changes and (note := greedy_note(report, measure)):
        yield "", note


def _why_not_counted(row: EvaluationReport) -> str:
    scored = f"{row['samples']} of {row.get('planned', 0)} samples scored"
    why = "by an earlier reward or other settings" if row.get("superseded") else scored
    return f"the evaluation after {row['step']} batches, {why}"


def _costs(costs: CostsReport) -> str:
    units = ("prompt_token", "generated_token", "trained_token", "verdict")
    each = ", ".join(f"{unit.replace('_', ' ')} {1e3 * costs[unit]:.3g} ms" for unit in units)  # type: ignore[literal-required]
    if (share := costs.get("computed_share", 1)) < 0.99:
        each += f"; {share:.0%} of generated tokens were computed"
    side = max(costs["pace"], key=costs["pace"].__getitem__)
    return f"{each}; {side} sets {costs['pace'][side]:.0%} of the pace"


def _mean_of(mean: float | None, samples: list[int] | None) -> str:
    """Return a mean, and over how many samples it was taken if that is not all of them."""
    if mean is None or samples is None:
        return "not measured"
    scored, planned = samples
    return terminal.share(mean) + (f" ({scored} of {planned} samples scored)" if scored < planned else "")


def _by_set(evaluations: list[EvaluationReport], measure: Measure) -> Iterator[tuple[str, str]]:
    """Yield the name of each held-out set and its result at the first and the last evaluation."""
    for name in evaluations[-1].get("sets", {}) if evaluations else ():
        first, last = (estimate(row["sets"].get(name), measure)[0] for row in (evaluations[0], evaluations[-1]))
        first = None if evaluations[0]["step"] else first
        last = last if evaluations[-1]["step"] else None
        yield name, f"{terminal.share(first)} before, {terminal.share(last)} after"


def _pass_at_k(before_after: list[dict[str, float] | None]) -> tuple[str, str]:
    """Return the name and the text of pass@k before and after training, for the largest k that was measured."""
    max_k = max((int(k) for found in before_after for k in found or ()), default=1)
    before, after = (
        terminal.share(found[str(max_k)]) if found and str(max_k) in found else "not measured" for found in before_after
    )
    return f"held-out pass@{max_k}", f"{before} before, {after} after"


def _lengths(steps: list[BatchReport]) -> str:
    """Return how long the responses of the first and the last batch were."""
    if not steps:
        return "nothing trained"
    stats = steps[0]["stats"], steps[-1]["stats"]
    first, last = (terminal.responses(found["response_tokens"], found["cut_share"]) for found in stats)
    return f"{first} at first; {last} at last"


def _entropy(steps: list[BatchReport]) -> str:
    trend = entropy_trend(row["stats"]["entropy"] for row in steps)
    if trend is None:
        return "not measured"
    fall = f"{trend.first:.2g} nats per token at first, {trend.last:.2g} at last"
    return f"{fall}: it has collapsed. {MEANING} {ADVICE}" if trend.collapsed else fall


def picture(view: TopView, status: Status, width: int, recent: Sequence[ShownRollout] = ()) -> Group:
    """Return the current state of the run, in rows of `width` columns."""
    peers = sorted(status.peers, key=terminal.in_trouble)[:MAX_ROWS]
    shown = terminal.processes(peers), "", terminal.waits(status, MAX_ROWS, wrap=False)
    completions = ("", completions_table(recent, width)) if recent else ()
    return Group(*title(status, width), "", figures(view, status), "", *shown, *completions)
