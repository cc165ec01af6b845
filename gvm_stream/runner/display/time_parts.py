"""The division of a run's time, as the summary and the report show it."""

from __future__ import annotations

from typing import cast

from gvm_stream.stream.report.schema import TIME_PARTS, RunReport


def time_parts(report: RunReport) -> list[tuple[str, float, float]]:
    """Return (part, seconds, share) for all seven parts; none for a report without them, or a run that took no time."""
    seconds = cast("dict[str, float]", report.get("time", {}))
    total = sum(seconds.values())
    return [(part, seconds[part], seconds[part] / total) for part in TIME_PARTS] if total else []
