"""The report of a run that has written none, from a copy of its spool."""

from __future__ import annotations

from pathlib import Path

import msgspec

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.costs.time_parts import read_parts
from gvm_stream.broker.resume.allowed_changes import SPOOL, read_config
from gvm_stream.broker.storage.sqlite_spool import read_copy
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.report.schema import RunReport
from gvm_stream.tasks.data.prompt_store import load_prompt_set


def spool_report(folder: Path) -> RunReport | None:
    """Return the report as if the run were interrupted now, or None if it keeps no state. No file changes."""
    config = read_config(folder / "config.json")
    if config is None or not (folder / SPOOL).exists():
        return None
    prompts, saved = load_prompt_set(folder / "prompts.msgpack"), read_copy(folder / SPOOL)
    parts = read_parts(folder)
    broker = Broker(
        config, {}, prompts, Metrics("allocator"), run=folder.name, now=0.0, saved=saved, earlier_time=parts
    )
    record = broker.dispatcher.state.record
    record.restarts = max(0, record.restarts - 1)  # reading it is none
    broker.stop("it was killed, or is still running", 0.0)
    report: RunReport = msgspec.json.decode(msgspec.json.encode(broker.report(0.0)))
    return report
