"""Plot six panels of the overview dashboard without Grafana, for the latest run that Prometheus saw in the last hour.

docs/images/dashboard.png is the file that the README's monitoring example writes.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import numpy as np
from matplotlib.figure import Figure

OVERVIEW = Path(__file__).parent / "grafana" / "overview.json"
PANELS = (
    "Tokens a second",
    "Variance at the same cost",
    "Variance and its target",
    "Rollouts a prompt",
    "Reasons for stopping",
    "Accuracy",
)
RATE_INTERVAL = "30s"
POINTS = 200


def ask(server: str, path: str, **parameters: object) -> list[dict[str, Any]]:
    try:
        with urlopen(f"{server}/api/v1/{path}?{urlencode(parameters)}", timeout=30) as answer:
            return list(json.load(answer)["data"]["result"])
    except OSError as error:
        raise SystemExit(f"cannot query Prometheus at {server}: {error}") from error


def latest_run(server: str) -> tuple[str, float, float]:
    """Return the run's label, if it has one, and the times of its first and last scrape."""
    runs = ask(server, "query", query="gvm_batches_settled[1h]")
    if not runs:
        raise SystemExit(f"Prometheus at {server} has scraped no run in the last hour")
    run = max(runs, key=lambda series: series["values"][-1][0])
    times, batches = np.array(run["values"], dtype=float).T
    starts = times[np.diff(batches, prepend=np.inf) < 0]  # earlier runs may have had the same port
    return run["metric"].get("run", ""), starts[-1], times[-1]


def legend(template: str, labels: dict[str, str]) -> str:
    return re.sub(r"{{(\w+)}}", lambda found: labels[found[1]], template)


def plot(server: str) -> Figure:
    run, start, end = latest_run(server)
    step = max(0.01, round((end - start) / POINTS, 2))
    span = {"start": start, "end": end + step, "step": step}  # so that the last scrape is drawn
    panels = {panel["title"]: panel for panel in json.loads(OVERVIEW.read_text())["panels"]}
    figure = Figure(figsize=(11, 5.2), dpi=130, layout="constrained")
    figure.supxlabel("seconds", fontsize="medium")
    for title, axes in zip(PANELS, figure.subplots(2, 3, sharex=True).flat, strict=True):
        band = []
        for target in panels[title]["targets"]:
            query = target["expr"].replace('=~"$run"', f"={json.dumps(run)}").replace("$__rate_interval", RATE_INTERVAL)
            for series in ask(server, "query_range", query=query, **span):
                times, values = np.array(series["values"], dtype=float).T
                if target["legendFormat"] in ("low", "high"):
                    band.append((times - start, values))
                elif np.nan_to_num(values).any():
                    axes.plot(times - start, values, label=legend(target["legendFormat"], series["metric"]))
        if len(band) == 2:
            axes.fill_between(*band[0], band[1][1], color="grey", alpha=0.25, linewidth=0)
        has_data = bool(axes.lines)
        for level in panels[title]["fieldConfig"]["defaults"].get("thresholds", {}).get("steps", [])[1:]:
            axes.axhline(level["value"], color=level["color"], linestyle="dashed", linewidth=1)
        axes.set_title(title, loc="left", fontweight="bold", fontsize="medium")
        axes.set_ylim(0, 1.35 * axes.get_ylim()[1])  # room for the legend
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
        if has_data:
            axes.legend(loc="upper left", ncols=2, frameon=False, fontsize="small")
        else:
            print(f"no data for the panel {title!r}")
    return figure


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prometheus", help="its URL, such as http://127.0.0.1:9090")
    parser.add_argument("picture", type=Path, help="the file to write, such as dashboard.png")
    options = parser.parse_args()
    plot(options.prometheus).savefig(options.picture)
    print(f"wrote {options.picture}")
