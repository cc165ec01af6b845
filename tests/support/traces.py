"""Reading of a run's timeline."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any


def spans(run: Path) -> dict[tuple[str, str, str], list[dict[str, Any]]]:
    """The spans in timeline.json, by the names of their process, their track and their own."""
    events = json.loads((run / "timeline.json").read_text())["traceEvents"]
    names = {(event["pid"], event.get("tid")): event["args"]["name"] for event in events if event["ph"] == "M"}
    found: dict[tuple[str, str, str], list[dict[str, Any]]] = {}
    for event in (event for event in events if event["ph"] == "X"):
        key = names[event["pid"], None], names[event["pid"], event["tid"]], event["name"]
        found.setdefault(key, []).append(event)
    return found
