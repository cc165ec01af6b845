"""Experiment trackers (TensorBoard, Weights & Biases, trackio) that record the values of `Metrics.scalars`, under the
names that they have in Prometheus, and tables of text.

Every process has its own tracker run, which is named by the process's role and belongs to the group of the gvm-stream
run. trackio writes to its local folder (`trackio show` displays it), and TensorBoard writes to the run directory. W&B
follows the user's own mode (WANDB_MODE, `wandb offline`). If that is online, but there is no login or no server, it
writes to the run directory, from where `wandb sync` uploads the files.
"""

from __future__ import annotations

import io
import logging
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from gvm_stream.common.credentials import hidden
from gvm_stream.config import TrackerName
from gvm_stream.config.credentials import shown
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError, plain

logger = logging.getLogger(__name__)

Cell = str | float | None
Rows = list[dict[str, Cell]]
Values = Mapping[str, float | Rows]
Log = Callable[[int, Values], None]
"""Function that records numbers and tables by name, given the number of training batches done. With numbers alone, it
does not wait for a disk or a network."""

PROJECT = "gvm-stream"
WANDB_PATIENCE_S = {"init_timeout": 10.0, "finish_timeout": 20.0}
"""Timeouts for the server of W&B, unless the user has set them."""


class Tracked(NamedTuple):
    """Description of the process whose metrics are tracked."""

    folder: Path
    """The run directory."""
    role: str
    config: Mapping[str, Any]

    @property
    def name(self) -> str:
        return f"{self.folder.name}-{self.role}"


@contextmanager
def open_trackers(names: Sequence[TrackerName], tracked: Tracked) -> Iterator[Log]:
    """Yield a function that logs to the trackers in `names` while the block runs. Raise ConfigError if one of them is
    not installed."""
    config = tracked.config
    tracked = tracked._replace(config=shown(dict(config), config))
    with ExitStack() as stack:
        logs = []
        for name in names:
            try:
                logs.append(stack.enter_context(_OPEN[name](tracked)))
            except ModuleNotFoundError as error:
                raise ConfigError(
                    f'metrics.trackers names "{name}", but {error.name} is not installed: {install_advice(name)}'
                ) from error

        def log(step: int, values: Values) -> None:
            for each in logs:
                each(step, values)

        yield log


@contextmanager
def _tensorboard(tracked: Tracked) -> Iterator[Log]:
    folder = tracked.folder / "tensorboard" / tracked.role
    writer = import_module("tensorboard.summary.writer.event_file_writer").EventFileWriter(str(folder))
    event = import_module("tensorboard.compat.proto.event_pb2").Event
    scalar = import_module("tensorboard.plugins.scalar.summary_v2").scalar_pb
    text = import_module("tensorboard.plugins.text.summary_v2").text_pb

    def log(step: int, values: Values) -> None:
        for name, value in values.items():
            summary = text(name, _code_blocks(value)) if isinstance(value, list) else scalar(name, value)
            writer.add_event(event(wall_time=time.time(), step=step, summary=summary))

    try:
        yield log
    finally:
        writer.close()


@contextmanager
def _wandb(tracked: Tracked) -> Iterator[Log]:
    sys.argv[1:] = map(hidden, sys.argv[1:])  # W&B records the command line, which has been read by now
    wandb = import_module("wandb")
    own, usual = wandb.setup().settings, wandb.Settings()
    patience = {key: s for key, s in WANDB_PATIENCE_S.items() if getattr(own, key, 0) == getattr(usual, key, None)}
    start = partial(
        wandb.init,
        project=own.project or PROJECT,
        name=tracked.name,
        group=tracked.folder.name,
        job_type=tracked.role,
        dir=str(tracked.folder),
        config=dict(tracked.config),
        # W&B must not capture the process's standard output and error.
        settings=wandb.Settings(silent=True, console="off", **patience),
    )
    try:
        with _without_terminal():
            run = start()
    except wandb.Error as error:
        logger.warning("W&B writes offline, to %s: %s", tracked.folder / "wandb", error)
        run = start(mode="offline")
    try:
        yield lambda step, values: run.log(_with_tables(values, wandb.Table), step=step)
    finally:
        run.finish()


@contextmanager
def _without_terminal() -> Iterator[None]:
    """Hide standard input while the block runs, so that W&B raises an error where it would ask for a login."""
    stdin, sys.stdin = sys.stdin, io.StringIO()
    try:
        yield
    finally:
        sys.stdin = stdin


@contextmanager
def _trackio(tracked: Tracked) -> Iterator[Log]:
    trackio = import_module("trackio")
    run = trackio.init(
        project=PROJECT,
        name=tracked.name,
        group=tracked.folder.name,
        config=dict(tracked.config),
        embed=False,
        auto_log_gpu=False,
        auto_log_cpu=False,
    )
    try:
        yield lambda step, values: run.log(_with_tables(values, trackio.Table), step=step)
    finally:
        run.finish()


def _code_blocks(rows: Rows) -> list[list[str]]:
    """Return a table for TensorBoard, which reads every cell as Markdown."""

    def block(text: str) -> str:
        fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
        return f"{fence}\n{_escaped(text)}\n{fence}"

    return [[*rows[0]], *(["" if cell is None else block(str(cell)) for cell in row.values()] for row in rows)]


def _with_tables(values: Values, table: Callable[..., object]) -> dict[str, object]:
    def convert(rows: Rows) -> object:
        return table(columns=[*rows[0]], data=[[*map(_no_formula, row.values())] for row in rows])

    return {name: convert(value) if isinstance(value, list) else value for name, value in values.items()}


def _no_formula(cell: Cell) -> Cell:
    """Put an apostrophe before a text that a spreadsheet would evaluate in an exported table."""
    if not isinstance(cell, str):
        return cell
    return "'" * cell.lstrip().startswith(("=", "+", "-", "@")) + _escaped(cell)


def _escaped(text: str) -> str:
    return "\n".join(map(plain, text.split("\n")))


_OPEN: Mapping[TrackerName, Callable[[Tracked], Any]] = {
    "tensorboard": _tensorboard,
    "wandb": _wandb,
    "trackio": _trackio,
}
