"""Allocation statistics as text: group sizes, stop reasons, and the variance against its target."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from statistics import fmean

import msgspec

from gvm_stream.allocator.monitoring.sampling import BatchSampling
from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.broker.history.variance import shown_figures
from gvm_stream.errors import plain
from gvm_stream.runner.display.terminal import counted
from gvm_stream.stream.protocol.messages import RelativeVariance, SameCostVariance, Status, VarianceFigures
from gvm_stream.stream.report.schema import CensusReport, RunReport

MEASURING_OFF = "learner.measure_every is 0"
NOT_KNOWN = "not known yet"
MORE_PROMPTS = (
    "Most of the gradient's variance is between prompts, where more rollouts do not help. For the same tokens, take "
    "more prompts (allocation.prompts_per_step) and a higher target."
)


def sizes(sampling: BatchSampling) -> str:
    if sampling.fewest == sampling.most:
        return f"{counted(sampling.most, 'rollout')} per prompt"
    return f"{sampling.mean:.1f} rollouts per prompt ({sampling.fewest} to {sampling.most})"


def stops(sampling: BatchSampling) -> str:
    return ", ".join(f"{n:,} {STOPS.get(stop, plain(stop))}" for stop, n in Counter(sampling.stops).most_common())


def with_interval(value: float | None, margin: float | None) -> str:
    """Return one of the `shown_figures` with its 95 % interval; empty if there is none."""
    if value is None or margin is None:
        return ""
    decimals = max(2, 1 - math.floor(math.log10(value)))
    return f"{value:.{decimals}f} ± {max(margin, 10**-decimals):.{decimals}f}"


def measured(variance: VarianceFigures) -> str:
    shown = shown_figures(variance)
    return with_interval(shown.measured, shown.margin)


def between_prompts(variance: VarianceFigures) -> str:
    shown = shown_figures(variance)
    return with_interval(shown.between_prompts, shown.between_margin)


def why_unmeasured(variance: VarianceFigures) -> str:
    if variance.measured is None:
        return "no group with different rewards has been measured"
    groups = counted(variance.groups, "measured group") if variance.groups else "its sample"
    return f"the interval from {groups} is too wide"


def variances(variance: VarianceFigures) -> str:
    """Return the sampling variances that are known."""
    figures = {
        "predicted": variance.predicted is not None and f"{variance.predicted:.2g}",
        "measured": measured(variance),
    }
    return ", ".join(f"{name} {text}" for name, text in figures.items() if text) or NOT_KNOWN


def at_same_cost(variance: SameCostVariance) -> str:
    text = f"{variances(variance)}, relative to uniform groups of {variance.rollouts:.1f} at the same cost"
    between = between_prompts(variance)
    return f"{text}; between prompts {between}" if between else text


def variance_rows(variance: RelativeVariance | None) -> dict[str, str]:
    """Return labels and texts about the recent batches."""
    if not variance:
        return {}
    rows = {"variance": at_same_cost(variance.same_cost) if variance.same_cost else NOT_KNOWN}
    if variance.target:
        rows["target"] = f"{variance.target:g}; in its unit, {variances(variance)}"
    return rows


def advice(variance: RelativeVariance | None) -> str:
    return MORE_PROMPTS if variance and variance.mostly_between and between_prompts(variance) else ""


def newest_batch(status: Status) -> str:
    """Return the group sizes of the newest batch, and what selection makes of the prompts; empty before the first."""
    if not (status.census and status.census.sampling):
        return ""
    prompts, text = status.census.prompts, sizes(status.census.sampling)
    if status.selects_prompts:
        text += f", {prompts.get('active', 0):,} of {sum(prompts.values()):,} prompts active"
    return text


def census_by_batch(report: RunReport) -> dict[int, CensusReport]:
    return {row["step"] + 1: census for row in report["history"]["steps"] if (census := row.get("census"))}


def sampling_by_batch(report: RunReport) -> dict[int, BatchSampling]:
    batches = census_by_batch(report).items()
    return {n: msgspec.convert(census["sampling"], BatchSampling) for n, census in batches if "sampling" in census}


def _selection(report: RunReport) -> str:
    if report["config"]["allocation"]["options"].get("curriculum") == 0:
        return "no curriculum"
    written = [census.get("curriculum_strength") for census in census_by_batch(report).values()]
    if not (strengths := [strength for strength in written if strength is not None]):
        return "preferred prompts with mixed outcomes"
    if not any(strengths):
        return "no curriculum, since no gain was predicted"
    return f"curriculum at {fmean(strengths):.0%} strength on average"


def _spent(report: RunReport) -> str:
    spent = sum((Counter(census.get("spent_tokens", {})) for census in census_by_batch(report).values()), Counter())
    if not spent.total():
        return ""
    return f"; {1 - spent['active'] / spent.total():.0%} of the tokens went to prompts then estimated as such"


def measures(report: RunReport) -> bool:
    return bool(report["config"]["learner"]["measure_every"])


def overall_variance(report: RunReport) -> RelativeVariance | None:
    found = report["allocation"].get("variance")
    return msgspec.convert(found, RelativeVariance) if found else None


def against_target(report: RunReport, variance: RelativeVariance) -> str:
    size = max(report["config"]["allocation"]["rollouts_per_prompt"], 2)
    return f"target {variance.target:g}, {variances(variance)}, relative to fixed groups of {size:g}"


def summary_rows(report: RunReport) -> Iterator[tuple[str, str]]:
    """Yield labels and texts about the whole run."""
    if not (batches := sampling_by_batch(report).values()):
        return
    whole = BatchSampling(
        rollouts=sum(one.rollouts for one in batches),
        fewest=min(one.fewest for one in batches),
        most=max(one.most for one in batches),
        stops=sum((Counter(one.stops) for one in batches), Counter()),
    )
    adaptive = whole.stops.keys() - {"all_ended", "control"}
    yield "allocation", f"{sizes(whole)}; groups: {stops(whole)}" if adaptive else sizes(whole)
    if report["allocation"].get("selects_prompts") and (census := report["history"]["steps"][-1].get("census")):
        counts = Counter(census["prompts"])
        rare = f"{counts['solved']:,} solved and {counts['hopeless']:,} hopeless"
        yield "selection", f"{_selection(report)}; at the end, {rare} of {counts.total():,}{_spent(report)}"
    elif (share := report.get("zero_signal_share")) is not None:
        yield "no signal", f"in {share:.0%} of the groups, every advantage was 0"
    tokens = report["tokens"]
    if tokens.get("left_out"):
        left_out = f"{tokens['left_out']:,} with small gradients, and {tokens['zero_signal']:,} with none"
        yield "subsampling", f"trained on {tokens['trained']:,} tokens; left out {left_out}"
    if replayed := fmean(row["stats"].get("replay_share", 0) for row in report["history"]["steps"]):
        yield "replay", f"stored successes had {replayed:.0%} of the positive advantages"
    if variance := overall_variance(report):
        yield from _variance_summary(report, variance)


def _variance_summary(report: RunReport, variance: RelativeVariance) -> Iterator[tuple[str, str]]:
    if same_cost := variance.same_cost:
        text = at_same_cost(same_cost)
        if not measured(same_cost):
            text += f"; no measurement: {why_unmeasured(same_cost) if measures(report) else MEASURING_OFF}"
        yield "gradient variance", text
    if variance.target:
        yield "variance target", against_target(report, variance)
    if text := advice(variance):
        yield "advice", text
