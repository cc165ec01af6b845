"""Conversion of report.json into an HTML page that needs no scripts, no fonts and no network."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Literal

import jinja2
import msgspec
from markupsafe import Markup, escape

from gvm_stream.allocator.types import Disposition
from gvm_stream.broker.completions.text import ShownRollout, decoded, lines, shortened
from gvm_stream.broker.history.suspects import CAUSES
from gvm_stream.broker.rollout_log import FOLDER, read_samples
from gvm_stream.config import UNLIMITED_STEPS, Config
from gvm_stream.display.report import charts
from gvm_stream.display.report.census import category_rows, census_charts
from gvm_stream.display.report.charts import Chart, ChartBin, Series, floats
from gvm_stream.display.report.conclusions import Z95, selects_prompts, verdicts
from gvm_stream.display.report.details import detail_rows
from gvm_stream.display.report.objective import POINTS, implied
from gvm_stream.display.report.sampling import sampling_charts, stop_rows
from gvm_stream.display.report.template import fill
from gvm_stream.display.report.thumbnails import thumbnail
from gvm_stream.display.report.variance import variance_charts, variance_verdicts
from gvm_stream.display.terminal import SELECTED_REWARD, clock, count, share
from gvm_stream.errors import DataError, GvmStreamError
from gvm_stream.heldout_scores import Measure, estimate, heldout_curve, measure_of, valid_evaluations
from gvm_stream.reward_signal import MAX_PARTS
from gvm_stream.wire.report import BatchReport, EvaluationReport, HeldoutResult, RunReport

ENDS = {
    "expired": "attempts whose process died or got stuck",
    "failed": "attempts that failed in an engine",
    "cancelled": "attempts cancelled",
    "unscorable": "responses without a verdict",
    "duplicates": "outcomes reported twice",
}
"""Labels of the ways in which an attempt can end other than with a scored rollout."""
MAX_THUMBNAILS = 4
RATE_BATCHES = 5
"""Number of batches over which throughput is taken, since several are sampled at a time."""
DAMAGED = (
    msgspec.ValidationError,
    jinja2.UndefinedError,
    LookupError,
    TypeError,
    ValueError,
    AttributeError,
    ArithmeticError,
)
"""Errors raised for a report with missing or mistyped values."""
Figure = Literal[
    "reward_mean", "loss", "grad_norm", "effective_sample_size", "mismatch", "mean_lag", "max_lag",
    "response_tokens", "cut_share", "unsolved_groups",
]  # fmt: skip
"""The learner's figures that have a curve."""


def render(report: RunReport, name: str, run: Path | None = None) -> str:
    """Return the page of the run `name` in the directory `run`, or in the one that it was made in. Raise DataError if
    the report is damaged or from another version of gvm-stream."""
    try:
        config = msgspec.convert(report["config"], Config)
        return fill(
            "report/page.html",
            name=name,
            report=report,
            tiles=_tiles(report),
            conclusions=[*verdicts(report), *variance_verdicts(report)],
            left_out=report.get("left_out", []),
            rows_to_check=_rows_to_check(report),
            curves=variance_charts(report) + _curves(report),
            tokens=_tokens(report),
            census=sampling_charts(report) + census_charts(report),
            categories=category_rows(report),
            measure=measure_of(report),
            difficulty=_difficulty(report),
            objective=_objective(report, config),
            **_samples(run or Path(config.run.dir), config),
            details=list(detail_rows(report)),
            faults=_faults(report),
            settings=_settings(report["config"]),
            environment=_flat(report["environment"]),
        )
    except DAMAGED as error:
        what = f"there is no {error}" if isinstance(error, KeyError) else str(error)
        raise DataError(f"report.json of {name} is of another version of gvm-stream, or damaged: {what}") from error


def _tiles(report: RunReport) -> list[tuple[str, str, str]]:
    """Return (label, value, remark) for each of the figures at the top of the page."""
    measure, judge = measure_of(report), report.get("judge", {})
    curve = heldout_curve(report, measure)
    values, since = [value for _, value in curve], f" at batch {curve[0][0]}" if curve and curve[0][0] else ""
    per_second = report["tokens_per_second"]
    return [
        (
            f"held-out {measure}",
            share(values[-1]) if values else "-",
            f"from {share(values[0])}{since}" if len(values) > 1 else "",
        ),
        (
            "batches",
            f"{report['steps']:,}",
            f"of {report['steps_planned']:,}"
            * (report["outcome"] != "finished" and report["steps_planned"] != UNLIMITED_STEPS),
        ),
        ("tokens", count(report["tokens"]["generated"]), f"{count(report['rollouts'])} rollouts"),
        ("time", clock(report["seconds"]), f"{count(per_second)} tokens/s" if per_second else ""),
        *([("judge calls", count(judge["calls"]), f"{count(judge['tokens'])} tokens")] if judge.get("calls") else []),
    ]


def _curves(report: RunReport) -> list[Chart]:
    steps, evaluations = report["history"]["steps"], valid_evaluations(report)
    measure = measure_of(report)
    heldout, by_accuracy = _heldout(evaluations, measure), measure == "accuracy"
    batch = [row["step"] + 1 for row in steps]
    noises = [row["stats"]["noise"] for row in steps]
    variance = floats(noise["variance"] if noise else None for noise in noises)
    signal = floats(noise["signal"] if noise else None for noise in noises)
    error = floats(noise["standard_error"] if noise else None for noise in noises)
    rates = floats(row["stats"].get("lr") or None for row in steps)
    selects, since = selects_prompts(report), report.get("reward_since")
    changed = f"The reward changed after batch {since}, so earlier values are not comparable. " if since else ""
    measured = [i for i, value in enumerate(variance) if math.isfinite(value)]
    variance = [max(value, 0.0) for value in variance]  # noise can take an unbiased estimate below 0
    measured_batch = [batch[i] for i in measured]

    def curve(title: str, *series: tuple[str, Figure], **options: Any) -> Chart:  # noqa: ANN401
        drawn = [Series(label, floats(row["stats"][key] for row in steps)) for label, key in series]
        return charts.line_chart(title, "batches", batch, drawn, **options)

    return [
        charts.line_chart(
            f"Held-out {measure} by tokens", "tokens generated for training",
            [row["generated"] - row["evaluation"] for row in evaluations], heldout,
            note="Bars: 95 % intervals. Tokens of evaluations are left out.", shares=by_accuracy,
        ),
        charts.line_chart(
            f"Held-out {measure} by updates", "batches", floats(row["step"] for row in evaluations), heldout,
            shares=by_accuracy,
        ),
        *(_pass_at_k(evaluations, name) for name in ("", *_sets(evaluations)) if by_accuracy),
        curve("Training reward", ("mean reward", "reward_mean"), note=(changed + SELECTED_REWARD * selects).strip()),
        *_reward_parts(batch, steps),
        _entropy(batch, steps),
        _responses(batch, steps, "Response length", "tokens", "response_tokens", "Mean over the batch."),
        _responses(batch, steps, "Truncated", "share", "cut_share", "Responses truncated at max_tokens."),
        _responses(
            batch, steps, "Prompts without success", "prompts", "unsolved_groups", "No response was accepted."
        ),
        curve("Loss", ("loss", "loss")),
        charts.line_chart("Learning rate", "batches", batch, [Series("rate", rates)]),
        _update_kl(steps),
        curve("Gradient norm", ("norm", "grad_norm"), note="Before clipping."),
        curve("Effective sample size", ("share", "effective_sample_size"), note="1 is on-policy.", shares=True),
        curve("Mismatch", ("nats", "mismatch"), note="Mean |log-prob of the learner - log-prob at sampling|."),
        curve("Lag", ("mean", "mean_lag"), ("most", "max_lag"), note="In batches, at a rollout's oldest token."),
        charts.line_chart(
            "Gradient variance", "batches", measured_batch,
            [Series("trace of the covariance", [variance[i] for i in measured], [Z95 * error[i] for i in measured])],
            note="From sampling rollouts and from drawing prompts together, in the unit of the squared gradient.",
        ),
        charts.line_chart(
            "Noise scale", "batches", measured_batch,
            [Series("variance / signal", [variance[i] / signal[i] if signal[i] > 0 else math.nan for i in measured])],
            note="Batches to average for as much signal as noise. A gap: the signal is lost in the noise.",
        ),
        _throughput(batch, steps),
        _times(batch, steps),
    ]  # fmt: skip


def _update_kl(steps: list[BatchReport]) -> Chart:
    rows = [row for row in steps if row["stats"].get("update_kl") is not None]
    return charts.line_chart(
        "KL of an update",
        "batches",
        [row["step"] + 1 for row in rows],
        [
            Series("measured", floats(row["stats"]["update_kl"] for row in rows)),
            Series("target", floats(row["stats"].get("update_kl_target") for row in rows)),
        ],
        note="In nats per token, before against after one optimiser step. It falls as the learning rate decays.",
    )


def _throughput(batch: list[int], steps: list[BatchReport]) -> Chart:
    rates = []
    for index, row in enumerate(steps):
        since = steps[max(0, index - RATE_BATCHES)]
        seconds = row["seconds"] - since["seconds"]
        rates.append((row["generated"] - since["generated"]) / seconds if seconds > 0 else math.nan)
    note = f"Generated over the last {RATE_BATCHES} batches, evaluations included."
    return charts.line_chart("Throughput", "batches", batch, [Series("tokens/s", rates)], include=(0.0,), note=note)


def _times(batch: list[int], steps: list[BatchReport]) -> Chart:
    series = [
        Series("training", floats(row["stats"]["seconds"] for row in steps)),
        Series("waiting for rollouts", floats(row["stats"]["wait_seconds"] if row["step"] else None for row in steps)),
    ]
    note = "Seconds. The first wait is the start of the run, and is left out."
    return charts.line_chart("Time of a batch", "batches", batch, series, note=note)


def _reward_parts(batch: list[int], steps: list[BatchReport]) -> list[Chart]:
    """Return a chart for each reward component, because their scales differ."""
    parts = [row.get("parts", {}) for row in steps]
    return [
        charts.line_chart(
            f"Reward: {name}",
            "batches",
            batch,
            [Series("mean", [float(of.get(name, math.nan)) for of in parts])],
            note="Mean of this reward component, before its weight.",
        )
        for name in list(dict.fromkeys(name for of in parts for name in of))[:MAX_PARTS]
    ]


def _sets(evaluations: list[EvaluationReport]) -> list[str]:
    """Return the names of the held-out sets, if there are several."""
    return list(dict.fromkeys(name for row in evaluations for name in row.get("sets", {})))


def _heldout(evaluations: list[EvaluationReport], measure: Measure) -> list[Series]:
    """Return the curve of the held-out accuracy or reward, and one for each set if there are several."""
    curves: list[tuple[str, Sequence[HeldoutResult | None]]] = [
        ("all" if (names := _sets(evaluations)) else measure, evaluations)
    ]
    curves += [(name, [row.get("sets", {}).get(name) for row in evaluations]) for name in names]
    return [
        Series(
            label,
            floats(estimate(row, measure)[0] for row in rows),
            [Z95 * error for error in floats(estimate(row, measure)[1] for row in rows)],
        )
        for label, rows in curves
    ]


def _pass_at_k(evaluations: list[EvaluationReport], name: str = "") -> Chart:
    """Return the chart of pass@k before training and at the last evaluation, of all prompts or of one held-out set."""
    title = f"Held-out pass@k: {name}" if name else "Held-out pass@k"
    rows = [(row["step"], row.get("sets", {}).get(name, row)) for row in evaluations]
    measured = [(step, row) for step, row in rows if row.get("pass_at_k")]
    shown = [measured[0], measured[-1]] if len(measured) > 1 else measured
    samples = sorted({int(k) for _, row in shown for k in row["pass_at_k"]})
    if len(samples) < 2:
        return charts.unmeasured(title, "Not measured: it takes two samples of a prompt or more (eval.samples).")
    curves = [
        Series(
            f"after {step:,} batches" if step else "before training",
            [row["pass_at_k"].get(str(k), math.nan) for k in samples],
            [Z95 * row.get("pass_at_k_errors", {}).get(str(k), math.nan) for k in samples],
        )
        for step, row in shown
    ]
    note = "Chance that one of k samples of a prompt succeeds. Bars: 95 % intervals."
    return charts.line_chart(title, "k, samples of a prompt", samples, curves, note=note, doubling=True, shares=True)


def _entropy(batch: list[int], steps: list[BatchReport]) -> Chart:
    """Return the chart of the policy's entropy. A value of 0 means that it was not measured in that batch."""
    values = [row["stats"].get("entropy") or math.nan for row in steps]
    note = "Policy entropy per response token. Near 0, the samples of a prompt are nearly the same."
    return charts.line_chart("Entropy", "batches", batch, [Series("nats per token", values)], include=(0.0,), note=note)


def _responses(batch: list[int], steps: list[BatchReport], title: str, label: str, key: Figure, note: str) -> Chart:
    """Return the chart of a figure about responses. It was not measured in batches without their mean length."""
    values = floats(row["stats"][key] if row["stats"].get("response_tokens") else None for row in steps)
    series = [Series(label, values)]
    return charts.line_chart(title, "batches", batch, series, include=(0.0,), note=note, shares=label == "share")


def _samples(run: Path, config: Config) -> dict[str, Any]:
    """Return the kept rollouts of each evaluation, as (title, rows), and why there are none if that is so."""
    try:
        if not (run / FOLDER).is_dir():
            return {"samples": [], "no_samples": "Not kept: by an earlier version, or because of run.rollouts_mib = 0."}
        kept = read_samples(run)
        rounds = [found for found in kept if found.evaluation]
        rollouts = iter(decoded(run, config, [(found, sample) for found in rounds for sample in found.samples]))
    except (GvmStreamError, OSError) as error:
        return {"samples": [], "no_samples": str(error)}
    shown = cache(thumbnail)
    samples = [
        (
            f"After {found.step:,} batches" if found.step else "Before training",
            [_cells(next(rollouts), shown) for _ in found.samples],
        )
        for found in rounds
    ]
    return {"samples": samples, "no_samples": "There was no evaluation.", "stops": stop_rows(kept)}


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


def _difficulty(report: RunReport) -> Chart:
    """Return the chart of group size by the acceptance rate expected before sampling, on which the policy based its
    decision."""

    def bin_of(row: dict[str, float]) -> ChartBin:
        visits, scored = row["visits"], max(row["rollouts"], 1)
        mean = row["rollouts"] / visits if visits else math.nan
        tokens = row["tokens"] / visits if visits else math.nan
        cells = [f"{visits:,}", charts.text(mean), charts.text(tokens), share(row["accepted"] / scored)]
        return ChartBin(row["low"], row["high"], mean, cells)

    return charts.bar_chart(
        "Group size by difficulty",
        "acceptance rate expected before sampling",
        [bin_of(row) for row in report["allocation"].get("by_acceptance", [])],
        ["groups", "rollouts per group", "tokens per group", "accepted"],
        "Rollouts per group. Uniform control groups are left out.",
    )


def _objective(report: RunReport, config: Config) -> Chart:
    values, text = implied(config, report["allocation"]["design"])
    if not values:
        return charts.unmeasured("Implied objective", text)
    return charts.line_chart(
        "Implied objective",
        "acceptance rate of a prompt",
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
    attempts = report["attempts"]
    rows = [
        *((label, attempts.get(end, 0)) for end, label in ENDS.items()),
        *((kind.replace("_", " "), n) for kind, n in report.get("faults", {}).items()),
        ("batches skipped", sum(not row["trained"] for row in report["history"]["steps"])),
        ("tokens of engines that nobody reported", report["engine_tokens_unaccounted"]),
        ("prompts quarantined", len(report["quarantined_prompts"])),
        ("prompts with flaky verdicts", len(report["flaky_prompts"])),
    ]
    return [(label, f"{n:,}") for label, n in rows if n]


class Setting(msgspec.Struct, frozen=True):
    key: str
    value: str
    default: str
    changed: bool


def _settings(config: dict[str, Any]) -> list[Setting]:
    """Return every key of the configuration, with the changed ones first."""
    required = {"model": {"path": config["model"]["path"]}, "data": {"train": config["data"]["train"] or "-"}}
    defaults = _flat(msgspec.to_builtins(msgspec.convert(required, Config)))
    given = ("model.path", "data.train")
    rows = [
        Setting(
            key, value, "" if key in given else defaults.get(key, ""), key in given or value != defaults.get(key, "")
        )
        for key, value in _flat(config).items()
    ]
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
