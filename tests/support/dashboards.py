"""Finds what a query names and no metric has."""

from __future__ import annotations

from gvm_stream.stream.metrics import TABLE
from gvm_stream.stream.metrics.table import Spec
from ops.dashboards.queries import selectors

EXPOSED: dict[str, Spec] = {
    spec.exposed + suffix: spec
    for spec in TABLE
    for suffix in (("_bucket", "_sum", "_count") if spec.kind == "histogram" else ("",))
}


def unknown_parts(expr: str) -> list[str]:
    """The metrics of a query that do not exist, and the labels that they never have."""
    found = []
    for metric, labels, text in selectors(expr):
        if metric == "up":
            continue
        spec = EXPOSED.get(metric)
        if spec is None or any(name != spec.label or value not in spec.values for name, value in labels.items()):
            found.append(text)
    return found
