"""Joins what the processes of a run have recorded into one file in Chrome's trace format, which Perfetto opens."""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.common.processes.timeline import FOLDER, KERNELS, SPANS, Mark

log = logging.getLogger(__name__)

TRACE = "timeline.json"
FLOW_IDS = 1 << 40
"""Number of ids for the arrows of one process, which lead from an operation to its kernel or its backward pass."""

TraceEvent = dict[str, Any]


class _Profile(msgspec.Struct, rename="camel"):
    """A trace of torch's profiler. Its events are decoded one by one, since there may be a million."""

    trace_events: list[msgspec.Raw]
    base_time_nanoseconds: int = 0


class _ProfileEvent(msgspec.Struct, omit_defaults=True):
    ph: str
    pid: int | str = ""
    tid: int | str = ""
    ts: float = -1.0
    dur: float | None = None
    name: str = ""
    cat: str = ""
    id: int | None = None
    bp: str = ""
    args: dict[str, Any] = {}


def write_trace(run: Path) -> Path | None:
    """Write the trace of all records in the run directory, and return its path. Return None if there are no records,
    or, with a warning, if a file cannot be read or written: the run has its result without it."""
    path, temporary = run / TRACE, run / f".{TRACE}.{os.getpid()}.tmp"
    try:
        records = [(file, marks) for file in sorted((run / FOLDER).glob(f"*{SPANS}")) if (marks := _marks(file))]
        if not records:
            return None
        origin_us = min(marks[0].time_us for _, marks in records)
        processes = (_events(file, marks, pid, origin_us) for pid, (file, marks) in enumerate(records, 1))
        with temporary.open("wb") as out:
            out.write(b'{"traceEvents":[')
            for number, event in enumerate(chain.from_iterable(processes)):
                out.write((b",\n" if number else b"\n") + msgspec.json.encode(event))
            out.write(b"\n]}\n")
        temporary.replace(path)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        log.warning("%s cannot be written: %s", path, error)
        return None
    return path


def _marks(file: Path) -> list[Mark]:
    marks, decode = [], msgspec.json.Decoder(Mark).decode
    for line in file.read_bytes().splitlines():
        with suppress(ValueError):  # a full disk or a power cut has damaged it
            marks.append(decode(line))
    return marks


def _events(file: Path, marks: list[Mark], pid: int, origin_us: int) -> Iterator[TraceEvent | _ProfileEvent]:
    """Yield the events of one process. Numbers of processes and threads are made up, as those of hosts may be equal."""
    stem = file.name.removesuffix(SPANS)
    tids: defaultdict[str, int] = defaultdict(lambda: 1000 * pid + len(tids) + 1)
    yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": stem.rpartition(".")[0]}}
    for first, end_us, figures in sorted(_spans(marks), key=lambda span: (span[0].time_us, -span[1])):
        times = {"ts": first.time_us - origin_us, "dur": end_us - first.time_us}
        yield {"ph": "X", "name": first.name, "pid": pid, "tid": tids[first.track], **times, "args": figures}
    if (kernels := file.with_name(stem + KERNELS)).exists():
        try:
            yield from _profiled(kernels, pid, tids, origin_us)
        except ValueError as error:
            log.warning("%s is left out of the timeline: %s", kernels, error)
    for track, tid in tids.items():
        yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": track}}


def _spans(marks: list[Mark]) -> Iterator[tuple[Mark, int, dict[str, int]]]:
    """Yield beginning, time of the end and figures of each span. Unfinished ones end with the last mark."""
    begun: defaultdict[str, list[Mark]] = defaultdict(list)
    for mark in marks:
        if mark.name:
            begun[mark.track].append(mark)
        elif begun[mark.track]:
            first = begun[mark.track].pop()
            yield first, mark.time_us, first.figures | mark.figures
    last_us = max(mark.time_us for mark in marks)
    for first in chain.from_iterable(begun.values()):
        yield first, last_us, first.figures | {"unfinished": True}


def _profiled(file: Path, pid: int, tids: defaultdict[str, int], origin_us: int) -> Iterator[_ProfileEvent]:
    """Yield the operations and kernels of torch's trace, on tracks of the process."""
    profile = msgspec.json.decode(file.read_bytes(), type=_Profile)
    shift_us = (profile.base_time_nanoseconds - 1000 * origin_us) / 1000
    decode, labels = msgspec.json.Decoder(_ProfileEvent).decode, {}
    for event in map(decode, profile.trace_events):
        if event.ph == "M" and event.name == "process_labels":
            labels[event.pid] = event.args.get("labels", "")
    for event in map(decode, profile.trace_events):
        if event.ph in ("X", "s", "f") and event.cat != "Trace":
            event.tid = tids[f"torch {labels.get(event.pid, event.pid)}, {event.tid}"]
            event.pid, event.ts = pid, round(event.ts + shift_us, 3)
            event.id = None if event.id is None else pid * FLOW_IDS + event.id
            event.args = {} if event.cat == "cpu_op" else event.args  # mere numbering, and half of the file
            yield event
