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

from gvm_stream.broker.completions.text import ShownRollout, as_text, shortened
from gvm_stream.config import BUDGETS, UNLIMITED_STEPS, Config, step_budget
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.recommended import departure
from gvm_stream.errors import ConfigError, GvmStreamError, plain
from gvm_stream.runner.display import allocation, terminal
from gvm_stream.runner.display.completions import RecentCompletions, completions_table, spread
from gvm_stream.runner.display.reward_prints import RewardPrints
from gvm_stream.runner.display.summary import summary
from gvm_stream.runner.display.top_view import TopView, figures, title
from gvm_stream.stream.protocol.messages import Status
from gvm_stream.stream.report.schema import RunReport
from gvm_stream.verify.reward.history import RewardHistory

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
        recipe = f"  recipe {config.run.recipe}" if config.run.recipe else ""
        self._console.print(
            f"run directory {folder}{recipe}  allocation {config.allocation.policy}  {steps}batches of "
            f"{_batch_size(config)}{budgets}"
        )
        if method := departure(values_of(config)):
            self._console.print(f"method: {method}")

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
        for note in filter(None, _notes(status)):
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
        wait = next((one.what for one in status.waits if one.reward_outage), "")
        if wait and not self._paused:
            limit = f"verifier.outage_s = {self._config.verifier.outage_s:g} s"
            self.note(f"paused: the run waits up to {limit} for {plain(wait)}")
        elif self._paused and not wait and status.phase != "stopping":
            self.note("the reward works again")
        self._paused = bool(wait)

    def summary(self, report: RunReport, folder: Path, resume: str = "") -> None:
        note = RewardHistory(guessed=report.get("success_guessed", False)).note(self._config)
        if note and note not in self._told:  # a short run may end between two looks at its status
            self.note(note)
        self._note_all(["", *summary(report, folder, self._console.text_width, resume)])


def _notes(status: Status) -> Iterator[str]:
    """Yield what the user should be told once, and empty strings for what does not apply."""
    last = status.last_step
    yield from status.left_out
    if last and status.selects_prompts:
        yield terminal.SELECTED_REWARD
    yield status.superseded
    if last:
        yield plain(last.warning)
    yield status.reward_note
    yield allocation.advice(status.variance)
    if status.step < status.steps:  # at the end, the summary opens with it
        yield status.harm
    if status.lr_warning:
        yield f"warning: {status.lr_warning}"
    if last and last.lowered_tokens:
        yield f"the learner has run out of memory, and continues with passes of at most {last.lowered_tokens} tokens"
    if status.diagnosis:
        yield f"likely wrong: {status.diagnosis}"


def _batch_size(config: Config) -> str:
    about = "" if config.allocation.policy == "uniform" else "about "
    rollouts = f"{about}{step_budget(config.allocation)} rollouts"
    if config.allocation.policy == "adaptive" and not config.allocation.variance_target:
        return rollouts  # the rule chooses the number of prompts
    return f"{config.allocation.prompts_per_step} prompts ({rollouts})"


def picture(view: TopView, status: Status, width: int, recent: Sequence[ShownRollout] = ()) -> Group:
    """Return the current state of the run, in rows of `width` columns."""
    peers = sorted(status.peers, key=terminal.in_trouble)[:MAX_ROWS]
    shown = terminal.processes(peers), "", terminal.waits(status, MAX_ROWS, wrap=False)
    completions = ("", completions_table(recent, width)) if recent else ()
    return Group(*title(status, width), "", figures(view, status), "", *shown, *completions)
