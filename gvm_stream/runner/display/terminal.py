"""Console and formatting functions for `status`, `top` and the progress display of `run`. The functions take a `Status`
or plain values and do no input or output."""

from __future__ import annotations

import math
import signal
import textwrap
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import humanize
from rich.console import Console
from rich.table import Table
from rich.text import Text

from gvm_stream.common.error_kinds import most_frequent
from gvm_stream.config import UNLIMITED_STEPS
from gvm_stream.errors import plain
from gvm_stream.stream.protocol.messages import PeerStatus, Status

UNKNOWN = "-"
LINE_WIDTH = 120
"""Greatest number of columns of a progress line, and of the summary."""
OFTEN_TRUNCATED = 0.1
"""Share of truncated responses from which a progress line shows it."""
RATE_WINDOW_S = 10.0
TIMED_BATCHES = 3
LINES_PER_BATCH, START_LINES = 4, 10
"""A log gets at most so many progress lines in the time of a batch, or before that is known, in the time so far."""
QUIET_S = 3.0
"""Time without a token or a message that is no sign of trouble."""
BLOCKS = "▁▂▃▄▅▆▇█"
SHARES, UNBOUNDED = (0.0, 1.0), (-math.inf, math.inf)
"""Ranges of values, to which their intervals are cut."""
SELECTED_REWARD = (
    "The training reward can stay flat, since prompts with mixed outcomes are preferred. Judge by the held-out score."
)


class PlainConsole(Console):
    """Shows every `str` as it is written, because others have chosen the names and messages in it. Only `Text` objects
    can have markup and line breaks."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    @property
    def text_width(self) -> int:
        """Number of columns at which sentences are wrapped."""
        return min(self.width, LINE_WIDTH) if self.is_terminal else LINE_WIDTH

    def render_str(self, text: str, **options: Any) -> Text:  # noqa: ANN401
        return super().render_str(plain(text), **options)

    def on_broken_pipe(self) -> None:
        """End as on Ctrl-C if nobody reads the output any more, so that a run ends in order."""
        with suppress(SystemExit):
            super().on_broken_pipe()
        if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # in a background job, before the run handles signals
            raise KeyboardInterrupt
        signal.raise_signal(signal.SIGINT)


def one_line(text: str, style: str = "") -> Text:
    """Return text that is cut off where it does not fit. In a table, give it a column that may wrap: only those become
    narrower, so that the others keep their figures."""
    return Text(plain(text), style, no_wrap=True, overflow="ellipsis")


def number(value: float | None, digits: int = 3) -> str:
    """Return the value with `digits` significant digits, or a dash if it is not known or not finite."""
    return f"{value:.{digits}g}" if value is not None and math.isfinite(value) else UNKNOWN


def share(value: float | None) -> str:
    """Return an accuracy or a reward with three decimals, or a dash if it is not known or not finite."""
    return f"{value:.3f}" if value is not None and math.isfinite(value) else UNKNOWN


def with_margin(
    value: float, margin: float, text: Callable[[float], str] = share, bounds: tuple[float, float] = SHARES
) -> str:
    """Return a value ± its margin, or with the ends of that interval if one has to be cut to the `bounds`."""
    low, high = max(value - margin, bounds[0]), min(value + margin, bounds[1])
    if low <= value <= high and (low, high) != (value - margin, value + margin):
        return f"{text(value)} ({text(low)} to {text(high)})"
    return f"{text(value)} ± {text(margin)}"


def count(value: float) -> str:
    """Return a number as text, for example 12,345 or 1.23 M."""
    return humanize.metric(value) if value >= 1e6 else f"{value:,.0f}"


def counted(number: int, noun: str) -> str:
    """Return a number with its noun, for example 1 row or 1,200 rows."""
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"


def size(value: float) -> str:
    """Return a number of bytes as text with a binary unit."""
    return humanize.naturalsize(value, binary=True)


def duration(seconds: float) -> str:
    """Return a time in words, for a sentence. Tables have the `clock`."""
    unit = "seconds" if seconds < 600 else "minutes"
    return humanize.precisedelta(seconds, unit, format="%.1f" if seconds < 10 else "%.0f")


def interval(bounds: tuple[float, float]) -> str:
    return f"95 %: {number(bounds[0])} to {number(bounds[1])}"


def gain(status: Status) -> str:
    """Return the gain over uniform sampling with its interval. For a policy whose gradient estimate is biased, the gain
    cannot be compared, and the text says so."""
    if status.biased:
        return "not comparable: the policy estimates another gradient"
    if status.gain is None or status.gain_interval is None:
        return "signal per token over uniform sampling: not measured yet"
    return f"signal per token over uniform sampling: {number(status.gain)} ({interval(status.gain_interval)})"


def without_verdict(reasons: dict[str, int]) -> str:
    """Return how many responses got no verdict, with the most frequent reason; empty if all got one."""
    if not reasons:
        return ""
    reason, number = most_frequent(reasons)
    return f"{sum(reasons.values()):,} responses, {number:,} of them because of: {plain(reason)}"


def responses(tokens: float, cut_share: float) -> str:
    """Return the mean length of the responses of a batch, and the share that was truncated at `max_tokens`. A length of
    0 is not known."""
    return f"{tokens:,.0f} tokens, {cut_share:.0%} truncated" if tokens else UNKNOWN


def sparkline(values: Sequence[float], width: int) -> str:
    """Return the last `width` values as a row of block characters, scaled from their minimum to their maximum. NaN is
    shown as a gap."""
    shown = values[-width:]
    finite = [value for value in shown if math.isfinite(value)]
    if not finite:
        return ""
    low, span = min(finite), max(finite) - min(finite)
    return "".join(
        (BLOCKS[round((value - low) / span * (len(BLOCKS) - 1))] if span else BLOCKS[3])
        if math.isfinite(value)
        else " "
        for value in shown
    )


class Rates:
    """Tokens and rollouts per second. They are measured by the run's own clock, so that late answers do not distort
    them."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int, int]] = deque()

    def see(self, status: Status) -> None:
        now = (status.seconds, status.tokens["generated"], status.sampled or status.rollouts)
        if self._seen and any(new < old for new, old in zip(now, self._seen[-1], strict=True)):
            self._seen.clear()  # the allocator was restarted and continues from an earlier saved state
        self._seen.append(now)
        window_s = max(RATE_WINDOW_S, status.pace_s)  # a long response counts only when it has ended
        while self._seen[0][0] < now[0] - window_s and len(self._seen) > 2:
            self._seen.popleft()

    @property
    def per_second(self) -> tuple[float, float] | None:
        """(tokens, rollouts) per second, or None before there are two answers."""
        if not self._seen or self._seen[-1][0] <= self._seen[0][0]:
            return None
        (start, *before), (end, *after) = self._seen[0], self._seen[-1]
        tokens, rollouts = ((new - old) / (end - start) for old, new in zip(before, after, strict=True))
        return tokens, rollouts


def of_steps(step: int, steps: int, between: str = " of ") -> str:
    """Return the number of batches, and their total unless a budget has yet to decide it."""
    return f"{step}" if steps == UNLIMITED_STEPS else f"{step}{between}{steps}"


def clock(seconds: float) -> str:
    """Return a time as minutes:seconds, or as hours:minutes:seconds."""
    minutes, s = divmod(round(seconds), 60)
    hours, m = divmod(minutes, 60)
    return f"{hours}:{m:02}:{s:02}" if hours else f"{m}:{s:02}"


def seconds_left(status: Status) -> float:
    """Return the time until the end of the run at its recent pace, or 0 if there is no estimate."""
    if not 0 < status.step < status.steps or status.steps == UNLIMITED_STEPS:
        return 0.0
    return status.pace_s * (status.steps - status.step)


def left(status: Status) -> str:
    return f"about {duration(seconds)} left" if (seconds := seconds_left(status)) else ""


def measured_pace(status: Status) -> str:
    """Return the sentence that replaces the calculated time, or an empty string before a batch has been timed."""
    if not status.pace_s or status.step < TIMED_BATCHES:
        return ""
    return f"Measured: {'; '.join(filter(None, [f'a batch takes {duration(status.pace_s)}', left(status)]))}."


def line(status: Status, rates: Rates, width: int = LINE_WIDTH) -> str:
    """Return the state of the run in one line. The parts with the highest rank are left out until it fits `width`."""
    last, speed = status.last_step, rates.per_second
    sampling = status.census.sampling if status.census else None
    waiting = _waiting(status) if speed and not speed[0] else ""
    long_batch = not last or status.pace_s > RATE_WINDOW_S  # within it, only the rollouts show progress
    routine = status.phase == "training" or (status.phase == "evaluating" and 0 < status.step < status.steps)
    start = f"{clock(status.seconds):>5}  batch {of_steps(status.step, status.steps, '/')}"
    heldout = (
        f"held-out {newest_heldout(status)} at batch {(status.reward or status.accuracy)[-1][0]}"
        if status.accuracy
        else ""
    )
    ranked = [
        (0, start),
        (3, "" if routine or waiting else plain(status.phase)),
        (5, f"{clock(seconds)} left" if (seconds := seconds_left(status)) else ""),
        (7, f"{status.rollouts:,} rollouts" if long_batch and status.rollouts else ""),
        (8, f"{speed[0]:,.0f} tokens/s" if speed and speed[0] else ""),
        (9 if long_batch else 7, f"{sampling.mean:.1f} rollouts/prompt" if sampling else ""),
        (6, f"{last.cut_share:.0%} truncated" if last and last.cut_share >= OFTEN_TRUNCATED else ""),
        (4, f"reward {share(last.reward_mean)}" if last else ""),
        (1, heldout),
        (2, textwrap.shorten(waiting, max(20, width - len(start + heldout) - 4), placeholder=" ...")),
    ]
    while len(text := "  ".join(part for _, part in ranked if part)) > width and len(ranked) > 1:
        ranked.remove(max(ranked))
    return text


class ProgressLines:
    """Progress lines for a log, without those that repeat the previous one apart from the time."""

    def __init__(self, width: int = LINE_WIDTH) -> None:
        self._width, self._previous, self._stage, self._due_s = width, "", (-1, ""), 0.0

    def next(self, status: Status, rates: Rates) -> str:
        """Return the line, or an empty string for a repetition, or if it is too early in a long batch."""
        if (status.step, status.phase) == self._stage and status.seconds < self._due_s:
            return ""
        interval = status.pace_s / LINES_PER_BATCH if status.pace_s else min(60, status.seconds / START_LINES)
        self._stage = status.step, status.phase
        self._due_s = status.seconds + interval if interval > RATE_WINDOW_S else status.seconds
        text = line(status, rates, self._width)
        previous, self._previous = self._previous, text.lstrip().removeprefix(clock(status.seconds))
        return "" if previous == self._previous else text


def _waiting(status: Status) -> str:
    """Return what the run waits for, which is shown in place of the rate while no token is generated."""
    return next((f"waits for {plain(wait.what)}" for wait in status.waits if wait.who == "run"), "")


def newest_heldout(status: Status) -> str:
    return f"reward {share(status.reward[-1][1])}" if status.reward else share(status.accuracy[-1][1])


def accuracy(status: Status) -> str:
    """Return the newest held-out reward, or else accuracy, followed by the first one. Each is given with its batch."""
    if not status.accuracy:
        return "not measured yet"
    values = status.reward or status.accuracy
    (first_step, first), (step, _) = values[0], values[-1]
    before = f" ({share(first)} after {first_step})" if step != first_step else ""
    return f"{newest_heldout(status)} after batch {step}{before}"


def account(status: Status) -> str:
    """Return whether every rollout and token is accounted for, and the number of each kind of fault."""
    faults = [(status.expired, "expired"), (status.duplicates, "reported twice"), (status.refused, "refused")]
    seen = ", ".join(f"{n:,} {what}" for n, what in faults if n)
    return ("conserved" if status.conserved else "NOT CONSERVED") + (f"; {seen}" if seen else "")


def fates(status: Status, bar: int) -> Table:
    """Return a table of the tokens by disposition. It has the dispositions with at least one token, largest first, with
    bars of up to `bar` cells."""
    table = Table.grid(padding=(0, 2))
    for _ in range(2):
        table.add_column(no_wrap=True)
    for _ in range(2):
        table.add_column(no_wrap=True, justify="right")
    generated = status.tokens["generated"]
    for disposition, tokens in dispositions_of(status):
        part = tokens / generated
        style = {"trained": "green", "pending": "blue", "evaluation": "cyan", "failed": "red"}.get(
            disposition, "yellow"
        )
        table.add_row(
            disposition.replace("_", " "), Text("█" * max(1, round(part * bar)), style), f"{part:.0%}", count(tokens)
        )
    return table


def dispositions_of(status: Status) -> list[tuple[str, int]]:
    found = [(disposition, n) for disposition, n in status.tokens.items() if n and disposition != "generated"]
    return sorted(found, key=lambda pair: -pair[1])


SortKey = tuple[float, float, float, str]


def in_trouble(peer: PeerStatus) -> SortKey:
    """Sort key that puts the processes that need attention first, and then the busy ones."""
    quiet_s = max(peer.oldest_s, peer.silent_s)
    return (peer.connected, -peer.versions_behind, -quiet_s if quiet_s > QUIET_S else not peer.in_flight, label(peer))


def label(peer: PeerStatus) -> str:
    """Return the process's name in the form of `Wait.who`."""
    return f"{peer.role} {peer.name}"


def processes(peers: Sequence[PeerStatus]) -> Table:
    """Return a table with one row per process, in the given order."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("process", min_width=12)
    for name in ("version", "running", "free", "oldest", "silent", "here for"):
        table.add_column(name, no_wrap=True, justify="right")
    for peer in peers:
        is_producer = peer.role == "producer"
        behind = f" (-{peer.versions_behind})" if is_producer and peer.versions_behind else ""
        version = f"{peer.version}{behind}" if peer.version >= 0 else UNKNOWN
        table.add_row(
            one_line(label(peer)),
            Text(version, "yellow" if behind else ""),
            f"{peer.in_flight:,}" if is_producer else UNKNOWN,
            f"{peer.credits:,}" if is_producer else UNKNOWN,
            clock(peer.oldest_s) if peer.in_flight else UNKNOWN,
            clock(peer.silent_s) if peer.connected else Text("cut off", "red"),
            clock(peer.joined_s),
        )
    return table


def waits(status: Status, limit: int | None = None, *, wrap: bool = True) -> Table:
    """Return a table of what the run and its processes wait for, and for how long. The run comes first, then the
    longest wait. The table has at most `limit` rows."""
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", min_width=3)
    table.add_column(no_wrap=True, justify="right")
    table.add_column(overflow="fold")
    found = sorted(status.waits, key=lambda wait: (wait.who != "run", -wait.seconds))
    shown = found if limit is None or len(found) <= limit else found[: max(0, limit - 1)]
    for wait in shown:
        table.add_row(one_line(wait.who), clock(wait.seconds), wait.what if wrap else one_line(wait.what))
    if len(shown) < len(found):
        table.add_row("...", "", f"and {len(found) - len(shown)} more")
    return table


SORTS: dict[str, Callable[[PeerStatus], SortKey]] = {
    "trouble first": in_trouble,
    "name": lambda peer: (0, 0, 0, label(peer)),
    "most running": lambda peer: (-peer.in_flight, 0, 0, label(peer)),
}
"""Sort keys of the process table, by the names that users see."""
