"""The state of a run as `gvm-stream status` prints it."""

from __future__ import annotations

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.errors import plain
from gvm_stream.runner.display import allocation, terminal
from gvm_stream.stream.protocol.messages import Status


def show_status(status: Status) -> None:
    terminal.PlainConsole().print(picture(status))


def picture(status: Status) -> RenderableType:
    """Return the state of the run in a form that fits 80 columns."""
    parts: list[RenderableType] = [
        Text(plain(f"run {status.run}: {status.phase}"), "bold"),
        _figures(status),
    ]
    if terminal.dispositions_of(status):
        parts += ["", terminal.fates(status, bar=30)]
    if status.peers:
        parts += ["", terminal.processes(sorted(status.peers, key=terminal.in_trouble))]
    if status.waits:
        parts += ["", Text("waits", "dim"), terminal.waits(status)]
    return Group(*parts)


def _figures(status: Status) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    left = terminal.left(status)
    table.add_row("batches", terminal.of_steps(status.step, status.steps) + (f", {left}" if left else ""))
    table.add_row("time", terminal.duration(status.seconds))
    table.add_row("policy", f"version {status.version}" if status.version >= 0 else "not published yet")
    table.add_row("held-out", terminal.accuracy(status))
    for number, text in enumerate(status.left_out):
        table.add_row("" if number else "data", text)
    table.add_row(
        "rollouts",
        f"{status.rollouts:,} done, {status.running:,} running, {status.scored:,} scored and waiting to be trained on",
    )
    table.add_row("tokens", f"{terminal.count(status.tokens['generated'])} generated")
    if missing := terminal.without_verdict(status.without_verdict):
        table.add_row("no verdict", Text(missing, "bold red"))
    if status.lost_batches:
        table.add_row("lost", Text(f"results of {status.lost_batches} batches, with a part of the spool", "bold red"))
    if status.reward_note:
        table.add_row("reward", status.reward_note)
    if status.diagnosis:
        table.add_row("problem", Text(plain(status.diagnosis), "bold red"))
    last = status.last_step
    if warning := status.harm or status.lr_warning:
        table.add_row("warning", Text(plain(warning), "bold red"))
    if last is not None and last.response_tokens:
        length = terminal.responses(last.response_tokens, last.cut_share)
        table.add_row("responses", f"{length}; {last.unsolved_groups} of {last.groups} prompts without success")
    lag = f"mean {last.mean_lag:.2f}, most {last.max_lag} in the last batch; " if last else ""
    table.add_row("lag", f"{lag}bound: {status.max_lag} batches")
    table.add_row("gain", terminal.gain(status))
    if census := status.census:
        table.add_row("prompts", ", ".join(f"{number:,} {state}" for state, number in census.prompts.items()))
        table.add_row("not spent", f"{not_spent(census)} on skipped prompts; others took their place")
        table.add_row("estimates", calibration(census) + plan_of(status, census))
        if census.sampling:
            table.add_row("groups", f"{allocation.sizes(census.sampling)}; {allocation.stops(census.sampling)}")
    for label, text in allocation.variance_rows(status.variance).items():
        table.add_row(label, text)
    if advice := allocation.advice(status.variance):
        table.add_row("advice", advice)
    if status.price is not None:
        table.add_row("price", f"{terminal.number(status.price)} of variance per token")
    table.add_row("spool", spool(status))
    table.add_row("account", Text(terminal.account(status), "" if status.conserved else "bold red"))
    return table


def spool(status: Status) -> str:
    waiting = f"{status.spool_waiting:,} turns not on disk yet" if status.spool_waiting else "all on disk"
    return f"{terminal.size(status.spool_bytes)}, {waiting}"


def not_spent(census: Census) -> str:
    return f"{terminal.count(sum(census.skipped_tokens.values()))} tokens"


def calibration(census: Census) -> str:
    return f"off by {terminal.share(census.calibration_error)}"


def plan_of(status: Status, census: Census) -> str:
    """Return the variance of the newest batch against its plan, where no relative variance is shown."""
    if status.variance or census.variance is None or not census.variance_target:
        return ""
    return f"; variance {census.variance / census.variance_target:.2f} of its target"
