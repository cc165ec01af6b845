"""The report's view of group sizes and reasons for stopping."""

from __future__ import annotations

from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.broker.rollout_log import LoggedRound
from gvm_stream.display import allocation
from gvm_stream.display.report.charts import Chart, Series, line_chart
from gvm_stream.wire.report import RunReport

SHOWN_STOPS = 12


def sampling_charts(report: RunReport) -> list[Chart]:
    if not (batches := allocation.sampling_by_batch(report)):
        return []
    sizes = [Series(key, [getattr(row, key) for row in batches.values()]) for key in ("mean", "fewest", "most")]
    stops = [Series(words, [row.stops.get(stop, 0) for row in batches.values()]) for stop, words in STOPS.items()]
    return [
        line_chart("Rollouts per prompt", "batches", [*batches], sizes, include=(0.0,)),
        line_chart("Reasons for stopping", "batches", [*batches], [one for one in stops if any(one.y)], include=(0.0,)),
    ]


def stop_rows(rounds: list[LoggedRound]) -> list[tuple[str, str, str]]:
    """Return batch, prompt and reason of some of the last groups."""
    rows = ((f"{kept.step:,}", one.prompt, one.stop_reason) for kept in rounds for one in kept.samples)
    return [row for row in dict.fromkeys(rows) if row[-1]][-SHOWN_STOPS:]
