"""Conversion of report.json into an HTML page that needs no scripts, no fonts and no network."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import jinja2
import msgspec
from markupsafe import Markup, escape

from gvm_stream.allocator.types import Disposition
from gvm_stream.broker.completions.rollout_log import FOLDER, LoggedRound, read_samples
from gvm_stream.broker.completions.text import ShownRollout, decoded, lines, shortened
from gvm_stream.broker.history.suspects import CAUSES
from gvm_stream.config import UNLIMITED_STEPS, Config
from gvm_stream.config.dotted_keys import defaults, nested
from gvm_stream.config.migrate import completed
from gvm_stream.config.resolve import OF_HOST
from gvm_stream.errors import GvmStreamError
from gvm_stream.runner.display.allocation import summary_rows
from gvm_stream.runner.display.report import charts, curves
from gvm_stream.runner.display.report.answers import answers
from gvm_stream.runner.display.report.census import (
    category_rows,
    census_charts,
    main_allocation_charts,
    sampling_charts,
)
from gvm_stream.runner.display.report.charts import Chart, Series
from gvm_stream.runner.display.report.conclusions import allocation_helps, bottleneck
from gvm_stream.runner.display.report.file import refusing_damage
from gvm_stream.runner.display.report.objective import POINTS, implied
from gvm_stream.runner.display.report.source_tables import source_tables
from gvm_stream.runner.display.report.template import fill
from gvm_stream.runner.display.report.thumbnails import thumbnail
from gvm_stream.runner.display.report.variance import variance_charts, variance_verdicts
from gvm_stream.runner.display.terminal import count, duration
from gvm_stream.runner.display.time_parts import time_parts
from gvm_stream.stream.report.heldout_scores import measure_of
from gvm_stream.stream.report.schema import RunReport

ENDS = {
    "failed": "attempts that failed in an engine",
    "unscorable": "responses without a verdict",
    "duplicates": "outcomes reported twice",
}
"""Labels of the ways in which an attempt can go wrong."""
MAX_THUMBNAILS = 4
SHOWN_STOPS = 12


def render(report: RunReport, name: str, run: Path | None = None) -> str:
    """Return the page of the run `name` in the directory `run`, or in the one that it was made in. Raise DataError if
    the report is damaged or from another version of gvm-stream."""
    with refusing_damage(name, jinja2.UndefinedError):
        config = msgspec.convert(completed(report["config"]), Config)
        return fill(
            "report/page.html",
            name=name,
            report=report,
            extent=_extent(report),
            answers=answers(report),
            source_tables=source_tables(report),
            main_charts=curves.main_curves(report) + main_allocation_charts(report),
            rows_to_check=_rows_to_check(report),
            **_samples(run or Path(config.run.dir), config),
            score_charts=curves.score_curves(report),
            categories=category_rows(report),
            measure=measure_of(report),
            allocation_conclusions=[allocation_helps(report), *variance_verdicts(report)],
            allocation_figures=[*summary_rows(report), *_allocator_state(report)],
            tokens=_tokens(report),
            allocation_charts=[
                *variance_charts(report),
                *sampling_charts(report),
                *census_charts(report),
                _objective(report, config),
            ],
            training_charts=curves.training_curves(report),
            bottleneck=bottleneck(report),
            time_parts=time_parts(report),
            speed_figures=list(_speed(report)),
            speed_charts=curves.speed_curves(report),
            faults=_faults(report),
            stops_and_end=list(_stops_and_end(report)),
            settings=_settings(report["config"]),
            environment=_flat(report["environment"]),
        )


def _extent(report: RunReport) -> str:
    """Return what the run has used."""
    batches = f"{report['steps']:,}"
    if report["outcome"] != "finished" and report["steps_planned"] != UNLIMITED_STEPS:
        batches += f" of {report['steps_planned']:,}"
    text = f"{batches} batches, {count(report['rollouts'])} rollouts and {count(report['tokens']['generated'])} tokens"
    text += f" in {duration(report['seconds'])}"
    if (judge := report.get("judge")) and judge["calls"]:
        text += f"; {count(judge['calls'])} judge calls with {count(judge['tokens'])} tokens"
    return text


def _allocator_state(report: RunReport) -> Iterator[tuple[str, str]]:
    state = report["allocation"]
    yield "policy", f"{state['policy']}, {state['design']}"
    if state["price"] is not None:
        yield "price", f"{state['price']:.3g} of variance per token"
    yield "prior", "Beta({:.2f}, {:.2f})".format(*state["prior"])
    yield "change points", f"{state['change_points']:,}"
    yield "prompts retired", f"{state['retired_prompts']:,}"
    if "effective_prompts" in state:
        yield "effective number of prompts", f"{state['effective_prompts']:,.0f}"


def _speed(report: RunReport) -> Iterator[tuple[str, str]]:
    if rate := report["tokens_per_second"]:
        yield "throughput", f"{count(rate)} tokens/s"
    if (lag := report.get("mean_lag")) is not None:
        yield "policy lag", f"{lag:.2f} batches on average, and at most {report['max_lag']}"
    if costs := report.get("costs"):
        for unit in ("prompt_token", "generated_token", "trained_token", "verdict"):
            yield f"time per {unit.replace('_', ' ')}", f"{1e3 * costs[unit]:.3g} ms"
        if (share := costs.get("computed_share", 1)) < 0.99:
            yield "tree decoding", f"{1 - share:.0%} of the generated tokens needed no forward pass of their own"


def _samples(run: Path, config: Config) -> dict[str, Any]:
    """Return the kept rollouts of each evaluation, as (title, rows), and why there are none if that is so."""
    nothing: dict[str, Any] = {"samples": [], "stops": []}
    try:
        if not (run / FOLDER).is_dir():
            return nothing | {"no_samples": "Not kept: by an earlier version, or because of run.rollouts_mib = 0."}
        kept = read_samples(run)
        rounds = [found for found in kept if found.evaluation]
        rollouts = iter(decoded(run, config, [(found, sample) for found in rounds for sample in found.samples]))
    except (GvmStreamError, OSError) as error:
        return nothing | {"no_samples": str(error)}
    shown = cache(thumbnail)
    samples = [
        (
            f"After {found.step:,} batches" if found.step else "Before training",
            [_cells(next(rollouts), shown) for _ in found.samples],
        )
        for found in rounds
    ]
    return {"samples": samples, "no_samples": "There was no evaluation.", "stops": _stops(kept)}


def _stops(rounds: list[LoggedRound]) -> list[tuple[str, str, str]]:
    """Return batch, prompt and reason of some of the last groups."""
    rows = ((f"{kept.step:,}", one.prompt, one.stop_reason) for kept in rounds for one in kept.samples)
    return [row for row in dict.fromkeys(rows) if row[-1]][-SHOWN_STOPS:]


def _cells(rollout: ShownRollout, shown: Callable[[str], Markup]) -> tuple[Markup, ...]:
    """Return the texts of a rollout, which keep their line breaks, after the first images of its prompt."""
    verdict = f"{rollout.verdict}, {rollout.length}", rollout.listed_parts, rollout.explanation
    texts = rollout.question, rollout.answer, rollout.response or "", "\n".join(filter(None, verdict))
    prompt, *others = (escape("\n".join(lines(shortened(text)))) for text in texts)
    return Markup().join(map(shown, rollout.images[:MAX_THUMBNAILS])) + prompt, *others


def _tokens(report: RunReport) -> list[tuple[str, int, float]]:
    """Return (disposition, tokens, share) for the dispositions with at least one token, in the order of their
    declaration."""
    tokens = report["tokens"]
    return [
        (disposition, tokens[disposition], tokens[disposition] / tokens["generated"])
        for disposition in Disposition
        if tokens.get(disposition)
    ]


def _objective(report: RunReport, config: Config) -> Chart:
    values, text = implied(config, report["allocation"]["design"])
    if not values:
        return charts.unmeasured("Implied objective", text)
    return charts.line_chart(
        "Implied objective",
        "pass rate of a prompt",
        POINTS.tolist(),
        [Series("weight of its gradient", values)],
        include=(0.0, 2.0),
        note=text,
    )


def _rows_to_check(report: RunReport) -> list[tuple[str, ...]]:
    return [
        (row["id"], CAUSES[row["cause"]], row["why"], row["answer"], row["rejected_answer"] or "-", row["prompt"])
        for row in report.get("rows_to_check", ())
    ]


def _faults(report: RunReport) -> list[tuple[str, str]]:
    """Return everything that went wrong during the run, whether it mattered or not."""
    attempts, faults = report["attempts"], dict(report.get("faults", {}))
    faults["allocator_restarts"] = max(0, faults.get("allocator_restarts", 0) - report.get("resumes", 0))
    rows = [
        ("attempts whose process died or got stuck", 0 if _was_stopped(report) else attempts.get("expired", 0)),
        *((label, attempts.get(end, 0)) for end, label in ENDS.items()),
        *((kind.replace("_", " "), n) for kind, n in faults.items()),
        ("batches skipped", sum(not row["trained"] for row in report["history"]["steps"])),
        ("tokens of engines that nobody reported", report["engine_tokens_unaccounted"]),
        ("prompts quarantined", len(report["quarantined_prompts"])),
        ("prompts with flaky verdicts", len(report["flaky_prompts"])),
    ]
    return [(label, f"{n:,}") for label, n in rows if n]


def _was_stopped(report: RunReport) -> bool:
    """A stop makes the running attempts expire too."""
    return bool(report.get("resumes")) or report["outcome"] == "interrupted"


def _stops_and_end(report: RunReport) -> Iterator[tuple[str, str]]:
    """Yield the events of a run that are no faults."""
    attempts = report["attempts"]
    counts = {
        "resumed after a stop": report.get("resumes", 0),
        "attempts given up, as at a stop": attempts.get("expired", 0) if _was_stopped(report) else 0,
        "attempts no longer needed": attempts.get("cancelled", 0),
    }
    yield from ((label, f"{number:,}") for label, number in counts.items() if number)
    yield "end of the run", report["reason"]


class Setting(msgspec.Struct, frozen=True):
    key: str
    value: str
    default: str
    changed: bool


def _settings(config: dict[str, Any]) -> list[Setting]:
    """Return every key of the configuration, with the changed ones first."""
    usual, rows = _flat(nested(defaults())), []
    for key, value in _flat(config).items():
        default = usual.get(key, "")
        rows.append(Setting(key, value, default, changed=value != default and key not in OF_HOST))
    return sorted(rows, key=lambda row: not row.changed)


def _flat(tree: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Return a dict from dotted keys to values as JSON. Texts are not quoted."""
    flat: dict[str, str] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping) and value:
            flat |= _flat(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return flat
