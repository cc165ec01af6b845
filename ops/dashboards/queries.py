"""Readers for the Prometheus queries in the files of the dashboards and alerts. This module needs no Grafana SDK."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

_SELECTOR = re.compile(r"\b(gvm_[a-z_]+|up\b)(?:\{([^}]*)\})?")
_LABEL = re.compile(r'([a-z_]+)=(~?)"([^"]*)"')


class Query(NamedTuple):
    source: str
    """File and panel that the query is from, for people."""
    expr: str


class SeriesSelector(NamedTuple):
    """One metric in a query, with the label values that it selects."""

    metric: str
    labels: dict[str, str]
    text: str


class Alert(msgspec.Struct, frozen=True):
    alert: str
    expr: str
    labels: dict[str, str]
    annotations: dict[str, str]


class _Group(msgspec.Struct, frozen=True):
    rules: list[Alert]


class _Rules(msgspec.Struct, frozen=True):
    groups: list[_Group]


def of_dashboards(folder: Path) -> list[Query]:
    """Return all queries of the dashboards in a folder. `$run` is replaced by a pattern that matches every run, which
    is its initial value in Grafana."""
    found = []
    for path in sorted(folder.glob("*.json")):
        for panel in _panels(json.loads(path.read_text())):
            for target in panel.get("targets", ()):
                found.append(Query(f"{path.name}: {panel['title']}", target["expr"].replace("$run", ".*")))
    return found


def alerts(path: Path) -> list[Alert]:
    rules = msgspec.yaml.decode(path.read_bytes(), type=_Rules)
    return [rule for group in rules.groups for rule in group.rules]


def selectors(expr: str) -> list[SeriesSelector]:
    """Return the metrics that a query selects. Labels that are matched by a pattern are left out of `labels`, because
    they may have any value."""
    return [
        SeriesSelector(match[1], {k: v for k, tilde, v in _LABEL.findall(match[2] or "") if not tilde}, match[0])
        for match in _SELECTOR.finditer(expr)
    ]


def _panels(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for panel in node["panels"]:
        yield panel
        if panel["type"] == "row":
            yield from _panels(panel)
