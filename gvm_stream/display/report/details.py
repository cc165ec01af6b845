"""The report's table of figures that have no chart: lag, costs and the reasons for stopping."""

from __future__ import annotations

from collections.abc import Iterator

from gvm_stream.display import allocation
from gvm_stream.wire.report import RunReport

COSTS = ("prompt_token", "generated_token", "trained_token", "verdict")


def detail_rows(report: RunReport) -> Iterator[tuple[str, str]]:
    yield from allocation.summary_rows(report)
    if (lag := report.get("mean_lag")) is not None:
        yield "policy lag", f"{lag:.2f} batches on average, and at most {report['max_lag']}"
    if costs := report.get("costs"):
        for unit in COSTS:
            yield f"time per {unit.replace('_', ' ')}", f"{1e3 * costs[unit]:.3g} ms"  # type: ignore[literal-required]
        if (share := costs.get("computed_share", 1)) < 0.99:
            yield "tree decoding", f"{1 - share:.0%} of the generated tokens needed no forward pass of their own"
