"""The screen of `gvm-stream top`: the known state of a run, drawn for a terminal of any size. This module does no input
or output."""

from __future__ import annotations

import math
import time

from rich.cells import cell_len
from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gvm_stream.errors import plain
from gvm_stream.runner.display import allocation, terminal
from gvm_stream.runner.display.status_view import calibration, not_spent, plan_of, spool
from gvm_stream.stream.protocol.messages import NoiseStats, Status

LATE_S = 3.0
"""Age in seconds from which on the last answer is called old."""
WIDE = 120
"""Number of columns from which on the tokens are shown beside the figures."""
BESIDE_BARS = 32
"""Number of columns that the tokens need beside the figures, without their bars."""
TREND = 8
"""Width of the curve of the prompts in each state."""

HELP = """\
q            quit (so does Ctrl-C)
p or space   pause or resume the view
s            order of the processes: trouble first, name, most running
? or h       this page; any key leaves it

reward       mean of the last batch; on selected prompts it can stay flat,
             because solved and hopeless ones are rarer: watch held-out
no signal    groups whose advantages are all 0; unsolved: without a success
lag          batches between the policy that sampled and the one trained
ESS          effective sample size of the importance weights; 1 is on-policy
mismatch     mean |log-prob of the learner - log-prob at sampling|
variance     of the gradient; if relative, uniform groups of equal cost have 1
noise/signal gradient variance over the squared norm of the mean gradient
gain         reward variance or gradient precision per token, over that of
             uniform sampling; it is not the speed of learning
not spent    expected tokens of skipped prompts; others took their place
off by       mean difference between predicted and observed pass rates
spool        the allocator's state on disk
price        decrease of gradient variance per token, at the margin
running      rollouts that a producer works on; free: slots for more
oldest       longest time that one of its rollouts has had no new token
silent       time since the last message of the process\
"""


class TopView:
    """The known state of the run, and the user's choices of what to show."""

    def __init__(self, address: str, run: str = "") -> None:
        self.address, self.run = address, run
        self.status: Status | None = None
        self.answered_at = -math.inf
        """Time of the last answer, by the clock of `time.time`."""
        self.problem = ""
        self.rates = terminal.Rates()
        self.noise: NoiseStats | None = None
        self.variances: list[float] = []
        self.prompts: dict[int, dict[str, int]] = {}
        """Prompts by state after each batch that was seen."""
        self.order = 0
        self.held = self.help = self.quit = False

    def saw(self, status: Status, now: float) -> None:
        self.answered_at, self.problem = now, ""
        self.rates.see(status)
        noise = status.last_step.noise if status.last_step else None
        if noise is not None and noise != self.noise:
            self.noise = noise
            self.variances.append(noise.variance)
        if status.census is not None:
            self.prompts[status.step] = status.census.prompts
        if not self.held:
            self.status = status

    def press(self, key: str) -> None:
        if self.help and key != "q":
            self.help = False
        elif key == "q":
            self.quit = True
        elif key in "?h":
            self.help = True
        elif key in "p ":
            self.held = not self.held
        elif key == "s":
            self.order = (self.order + 1) % len(terminal.SORTS)

    def connection_error(self, now: float) -> str:
        """Return a sentence that says since when there has been no answer, or an empty string while answers come."""
        if now - self.answered_at < LATE_S:
            return ""
        reason = f": {self.problem}" if self.problem else ""
        if self.status is None:
            return f"no answer from {self.address} yet{reason}"
        since = time.strftime("%H:%M:%S", time.localtime(self.answered_at))
        return f"no answer since {since}, {terminal.duration(now - self.answered_at)} ago{reason}"


def _problem(status: Status) -> str:
    return status.diagnosis or status.harm or status.lr_warning


def picture(view: TopView, now: float, width: int, height: int) -> RenderableType:
    """Return the whole screen, in `width` columns and `height` rows. Processes and waits get the rows that the other
    parts leave."""
    problem = view.connection_error(now) or (_problem(view.status) if view.status else "")
    complaint = terminal.one_line(problem, "bold red")
    if view.help:
        return Group(Text("gvm-stream top", "bold"), "", Text(HELP))
    if view.status is None:
        return Group(Text("gvm-stream top", "bold"), complaint, *[""] * (height - 3), _keys(view))
    status = view.status
    wide = width >= WIDE
    table = _learning(view, status)
    taken = sum(max(cell_len(str(cell)) for cell in column.cells) + 2 for column in table.columns) - 2
    dispositions = terminal.fates(status, bar=min(20, width - taken - BESIDE_BARS) if wide else 20)
    rows = max(table.row_count, dispositions.row_count) if wide else table.row_count + dispositions.row_count
    lines = [*_allocation(status), _row("gain", terminal.gain(status)), *_census(view, status), _accounting(status)]
    rows += len(lines)
    left = height - rows - 6  # title, bar, complaint, header of the processes, blank line, keys
    tokens: list[RenderableType] = [table, dispositions]
    if not wide and dispositions.row_count > 1 and left < len(status.peers) + min(len(status.waits), 2):
        tokens[1] = _tokens(status)
        left += dispositions.row_count - 1
    waits = min(len(status.waits), max(1, left - len(status.peers), left // 3))
    room = max(1, left - waits)
    peers = sorted(status.peers, key=list(terminal.SORTS.values())[view.order])
    shown = peers if len(peers) <= room else peers[: room - 1]
    spare = max(0, left - waits - min(len(peers), room))
    if wide:
        side_by_side = Table.grid(padding=(0, 4))
        side_by_side.add_column()
        side_by_side.add_column(no_wrap=True)
        side_by_side.add_row(*tokens)
        tokens = [side_by_side]
    elif spare > 1:
        tokens.insert(1, "")
        spare -= 1
    more = [Text(f"... and {len(peers) - len(shown)} more", "dim")] if len(shown) < len(peers) else []
    return Group(
        *title(status, width),
        complaint,
        tokens[0],
        *lines,
        *tokens[1:],
        *[""] * min(spare, 1),
        terminal.processes(shown),
        *more,
        "",
        terminal.waits(status, waits, wrap=False),
        *[""] * (spare - 1),
        _keys(view),
    )


def title(status: Status, width: int) -> tuple[RenderableType, RenderableType]:
    """Return two rows with the name of the run and its progress."""
    name = Table.grid(padding=(0, 2))
    name.add_row(
        terminal.one_line(f"run {status.run}", "bold"),
        terminal.one_line(f"{status.phase}, {terminal.clock(status.seconds)}"),
    )
    progress = Table.grid(padding=(0, 2))
    left = terminal.left(status)
    progress.add_row(
        ProgressBar(total=status.steps, completed=status.step, width=width // 3),
        terminal.one_line(f"batch {terminal.of_steps(status.step, status.steps)}" + (f", {left}" if left else "")),
    )
    return name, progress


def figures(view: TopView, status: Status) -> RenderableType:
    return Group(
        _learning(view, status), *_allocation(status), _row("gain", terminal.gain(status)), _accounting(status)
    )


def _learning(view: TopView, status: Status) -> Table:
    n, last, noise = terminal.number, status.last_step, view.noise
    table = Table.grid(padding=(0, 2))
    for _ in range(2):
        table.add_column(style="dim", no_wrap=True)
        table.add_column()

    def add_row(*cells: str) -> None:
        table.add_row(*map(terminal.one_line, cells))

    tokens, rollouts = view.rates.per_second or (0, 0)
    speed = f"{terminal.count(tokens)}, {rollouts:,.{int(rollouts < 100)}f} rollouts/s"
    if not tokens and status.seconds:  # as a rule, the producers wait for the learner
        speed = f"0 now, {terminal.count(status.tokens['generated'] / status.seconds)} on average"
    add_row(
        "held-out", f"{terminal.newest_heldout(status)} after batch {status.accuracy[-1][0]}"
        if status.accuracy else "not measured yet",
        "curve", terminal.sparkline([value for _, value in status.reward or status.accuracy], 24),
    )  # fmt: skip
    reward = terminal.share(last.reward_mean if last else None)
    add_row(
        "reward", f"{reward} on selected prompts" if status.selects_prompts else reward,
        "no signal", f"{last.zero_signal_groups} of {last.groups} groups" if last else terminal.UNKNOWN,
    )  # fmt: skip
    add_row(
        "length", terminal.responses(last.response_tokens, last.cut_share) if last else terminal.UNKNOWN,
        "unsolved", f"{last.unsolved_groups} of {last.groups} groups" if last else terminal.UNKNOWN,
    )  # fmt: skip
    add_row(
        "tokens/s", speed if view.rates.per_second else "...",
        "policy", f"version {status.version}" if status.version >= 0 else "not published yet",
    )  # fmt: skip
    add_row(
        "lag", f"{last.mean_lag:.2f}, most {last.max_lag} of {status.max_lag}" if last else terminal.UNKNOWN,
        "ESS", f"{n(last.effective_sample_size)}, mismatch {n(last.mismatch, 2)}" if last else terminal.UNKNOWN,
    )  # fmt: skip
    if status.variance:  # it has a row of its own
        return table
    ratio = noise.variance / noise.signal if noise and noise.signal > 0 else None
    add_row(
        "variance", f"{n(noise.variance if noise else None)} {terminal.sparkline(view.variances, 8)}",
        "noise/signal", f"{n(ratio)}, grad norm {n(last.grad_norm if last else None)}",
    )  # fmt: skip
    return table


def _allocation(status: Status) -> list[Text]:
    sampling = status.census.sampling if status.census else None
    rows = allocation.variance_rows(status.variance)
    if sampling:
        rows["groups"] = f"{allocation.newest_batch(status)}; {allocation.stops(sampling)}"
    return [_row(label, text) for label, text in rows.items()]


def _row(label: str, *parts: str | tuple[str, str]) -> Text:
    """Return a row that is cut off where it does not fit. A part is a text, or a text and its style."""
    return Text.assemble((f"{label:10}", "dim"), *parts, no_wrap=True, overflow="ellipsis")


def _tokens(status: Status) -> Text:
    """Return the dispositions in one row, for a screen whose processes need the others."""
    total = status.tokens["generated"]
    shares = ", ".join(f"{n / total:.0%} {name.replace('_', ' ')}" for name, n in terminal.dispositions_of(status))
    return _row("tokens", plain(shares))


def _accounting(status: Status) -> Text:
    account = terminal.account(status), "" if status.conserved else "bold red"
    parts: list[str | tuple[str, str]] = [account, ("  spool  ", "dim"), spool(status)]
    if status.price is not None:
        parts += [("  price  ", "dim"), f"{terminal.number(status.price)} per token"]
    return _row("account", *parts)


def _census(view: TopView, status: Status) -> list[Text]:
    census, seen = status.census, list(view.prompts.values())
    if census is None:
        return []
    stride = 1 + len(seen) // TREND
    seen = seen[::-stride][::-1]  # counted from the newest, which must be among them
    states = (
        f"{terminal.count(number)} {plain(state)} {terminal.sparkline([then[state] for then in seen], TREND)}"
        for state, number in census.prompts.items()
    )
    saved = f"{not_spent(census)}; estimates {calibration(census)}{plan_of(status, census)}"
    return [_row("prompts", "  ".join(states)), _row("not spent", saved)]


def _keys(view: TopView) -> Text:
    order = list(terminal.SORTS)[view.order]
    held = "  PAUSED" if view.held else ""
    return Text(f"q quit  ? help  p pause  s order: {order}{held}", "reverse", no_wrap=True, overflow="ellipsis")
