"""The report's charts of the held-out scores, of training, and of speed."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from gvm_stream.common.reward_signal import MAX_PARTS
from gvm_stream.runner.display.report.charts import Chart, Series, batch_chart, floats, line_chart, pass_at_k_chart
from gvm_stream.runner.display.report.conclusions import selects_prompts
from gvm_stream.runner.display.terminal import SELECTED_REWARD
from gvm_stream.stream.report.heldout_scores import Z95, Measure, estimate, measure_of, valid_evaluations
from gvm_stream.stream.report.schema import BatchReport, EvaluationReport, HeldoutResult, RunReport

RATE_BATCHES = 5
"""Number of batches over which throughput is taken, since several are sampled at a time."""


def main_curves(report: RunReport) -> list[Chart]:
    """Return the curves that tell most about a run."""
    steps, evaluations, measure = report["history"]["steps"], valid_evaluations(report), measure_of(report)
    notes = [SELECTED_REWARD] if selects_prompts(report) else []
    if since := report.get("reward_since"):
        notes.insert(0, f"The reward changed after batch {since}, so earlier values are not comparable.")
    entropy = "Per response token. Near 0, the samples of a prompt are nearly the same."
    return [
        line_chart(
            f"Held-out {measure} by tokens",
            "tokens generated for training",
            [row["generated"] - row["evaluation"] for row in evaluations],
            _heldout(evaluations, measure),
            note="Bars: 95 % intervals. Tokens of evaluations are left out.",
            shares=measure == "accuracy",
        ),
        _curve(steps, "Training reward", {"mean reward": "reward_mean"}, " ".join(notes), from_zero=False),
        _curve(steps, "Entropy", {"nats per token": "entropy"}, entropy, needs="entropy"),
        _curve(steps, "Response length", {"tokens": "response_tokens"}, "Mean of a batch.", needs="response_tokens"),
    ]


def score_curves(report: RunReport) -> list[Chart]:
    steps, evaluations, measure = report["history"]["steps"], valid_evaluations(report), measure_of(report)
    by_accuracy, batches = measure == "accuracy", floats(row["step"] for row in evaluations)
    heldout = _heldout(evaluations, measure)
    charts = [line_chart(f"Held-out {measure} by updates", "batches", batches, heldout, shares=by_accuracy)]
    if by_accuracy:
        charts += [_pass_at_k(evaluations, name) for name in ("", *_sets(evaluations))]
    parts = [row.get("parts", {}) for row in steps]
    for name in list(dict.fromkeys(name for of_batch in parts for name in of_batch))[:MAX_PARTS]:
        mean = Series("mean", floats(of_batch.get(name) for of_batch in parts))  # a chart each: their scales differ
        note = "Mean of this reward component, before its weight."
        charts.append(batch_chart(f"Reward: {name}", _numbers(steps), [mean], note, from_zero=False))
    truncated, unsolved = "Responses truncated at max_tokens.", "No response was accepted."
    return [
        *charts,
        _curve(steps, "Truncated", {"share": "cut_share"}, truncated, needs="response_tokens", shares=True),
        _curve(steps, "Prompts without success", {"prompts": "unsolved_groups"}, unsolved, needs="response_tokens"),
    ]


def training_curves(report: RunReport) -> list[Chart]:
    steps = report["history"]["steps"]
    with_kl = [row for row in steps if row["stats"].get("update_kl") is not None]
    kl = "In nats per token, before against after one optimiser step. It falls as the learning rate decays."
    return [
        _curve(steps, "Loss", {"loss": "loss"}, from_zero=False),
        _curve(steps, "Learning rate", {"rate": "lr"}, needs="lr"),
        _curve(with_kl, "KL of an update", {"measured": "update_kl", "target": "update_kl_target"}, kl),
        _curve(steps, "Gradient norm", {"norm": "grad_norm"}, "Before clipping."),
        _curve(steps, "Effective sample size", {"share": "effective_sample_size"}, "1 is on-policy.", shares=True),
        _curve(steps, "Mismatch", {"nats": "mismatch"}, "Mean |log-prob of the learner - log-prob at sampling|."),
        _curve(steps, "Lag", {"mean": "mean_lag", "most": "max_lag"}, "In batches, at a rollout's oldest token."),
        *_noise(steps),
    ]


def speed_curves(report: RunReport) -> list[Chart]:
    steps, rates = report["history"]["steps"], []
    for index, row in enumerate(steps):
        since = steps[max(0, index - RATE_BATCHES)]
        seconds = row["seconds"] - since["seconds"]
        rates.append((row["generated"] - since["generated"]) / seconds if seconds > 0 else math.nan)
    times = [
        Series("training", floats(row["stats"]["seconds"] for row in steps)),
        Series("waiting for rollouts", floats(row["stats"]["wait_seconds"] if row["step"] else None for row in steps)),
    ]
    rate_note = f"Generated over the last {RATE_BATCHES} batches, evaluations included."
    time_note = "Seconds. The first wait is the start of the run, and is left out."
    return [
        batch_chart("Throughput", _numbers(steps), [Series("tokens/s", rates)], rate_note),
        batch_chart("Time of a batch", _numbers(steps), times, time_note),
    ]


def _numbers(steps: Sequence[BatchReport]) -> list[int]:
    return [row["step"] + 1 for row in steps]


def _curve(
    steps: Sequence[BatchReport],
    title: str,
    keys: Mapping[str, str],
    note: str = "",
    *,
    needs: str = "",
    from_zero: bool = True,
    shares: bool = False,
) -> Chart:
    """Return a chart of the learner's figures, whose `keys` are given by label. A batch in which the figure `needs` is
    0 has not measured them."""
    batches: list[Mapping[str, Any]] = [row["stats"] if not needs or row["stats"].get(needs) else {} for row in steps]
    series = [Series(label, floats(stats.get(key) for stats in batches)) for label, key in keys.items()]
    return batch_chart(title, _numbers(steps), series, note, from_zero=from_zero, shares=shares)


def _noise(steps: Sequence[BatchReport]) -> list[Chart]:
    batches, variances, errors, scales = [], [], [], []
    for row in steps:
        noise = row["stats"]["noise"]
        if noise and noise["variance"] is not None:
            variance = max(noise["variance"], 0.0)  # noise can take an unbiased estimate below 0
            signal, error = floats([noise["signal"], noise["standard_error"]])
            batches.append(row["step"] + 1)
            variances.append(variance)
            errors.append(Z95 * error)
            scales.append(variance / signal if signal > 0 else math.nan)
    variance_note = "From sampling rollouts and from drawing prompts together, in the unit of the squared gradient."
    scale_note = "Batches to average for as much signal as noise. A gap: the signal is lost in the noise."
    return [
        batch_chart(
            "Gradient variance", batches, [Series("trace of the covariance", variances, errors)], variance_note
        ),
        batch_chart("Noise scale", batches, [Series("variance / signal", scales)], scale_note),
    ]


def _sets(evaluations: list[EvaluationReport]) -> list[str]:
    """Return the names of the held-out sets, if there are several."""
    return list(dict.fromkeys(name for row in evaluations for name in row.get("sets", {})))


def _heldout(evaluations: list[EvaluationReport], measure: Measure) -> list[Series]:
    """Return the curve of the held-out accuracy or reward, and one for each set if there are several."""

    def series(label: str, rows: Sequence[HeldoutResult | None]) -> Series:
        scores = [estimate(row, measure) for row in rows]
        errors = floats(error for _, error in scores)
        return Series(label, floats(value for value, _ in scores), [Z95 * error for error in errors])

    sets = [series(name, [row.get("sets", {}).get(name) for row in evaluations]) for name in _sets(evaluations)]
    return [series("all" if sets else measure, evaluations), *sets]


def _pass_at_k(evaluations: list[EvaluationReport], name: str) -> Chart:
    """Return the chart of pass@k before training and at the last evaluation, of all prompts or of one held-out set."""
    rows = [(row["step"], row.get("sets", {}).get(name, row)) for row in evaluations]
    measured = [(step, row) for step, row in rows if row.get("pass_at_k")]
    shown = [measured[0], measured[-1]] if len(measured) > 1 else measured
    samples = sorted({int(k) for _, row in shown for k in row["pass_at_k"]})
    curves = [
        Series(
            f"after {step:,} batches" if step else "before training",
            [row["pass_at_k"].get(str(k), math.nan) for k in samples],
            [Z95 * row.get("pass_at_k_errors", {}).get(str(k), math.nan) for k in samples],
        )
        for step, row in shown
    ]
    return pass_at_k_chart(f"Held-out pass@k: {name}" if name else "Held-out pass@k", samples, curves)
