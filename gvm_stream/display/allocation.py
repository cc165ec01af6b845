"""Allocation statistics as text: group sizes, stop reasons, and the variance against its target."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from statistics import fmean

import msgspec

from gvm_stream.allocator.monitoring.sampling import BatchSampling
from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.errors import plain
from gvm_stream.wire.messages import RelativeVariance, Status
from gvm_stream.wire.report import RunReport

MORE_PROMPTS = (
    "Most of the gradient's variance is between prompts, where more rollouts do not help. For the same tokens, take "
    "more prompts (allocation.prompts_per_step) and a higher target."
)


def sizes(sampling: BatchSampling) -> str:
    if sampling.fewest == sampling.most:
        return f"{sampling.most} rollout{'s' * (sampling.most != 1)} per prompt"
    return f"{sampling.mean:.1f} rollouts per prompt ({sampling.fewest} to {sampling.most})"


def stops(sampling: BatchSampling) -> str:
    return ", ".join(f"{n:,} {STOPS.get(stop, plain(stop))}" for stop, n in Counter(sampling.stops).most_common())


def variances(variance: RelativeVariance, *, between: bool = True) -> str:
    """Return the figures that are known. The measurement has its 95 % interval."""
    text = f"target {variance.target:g}"
    if variance.predicted is not None:
        text += f", predicted {variance.predicted:.2g}"
    if variance.measured is not None:
        margin = "(few samples)" if variance.margin is None else f"± {variance.margin:.2g}"
        text += f", measured {variance.measured:.2g} {margin}"
        text += f", between prompts {variance.between_prompts or 0:.2g}" * between
    return text


def advice(variance: RelativeVariance | None) -> str:
    return MORE_PROMPTS if variance and variance.mostly_between else ""


def newest_batch(status: Status) -> str:
    """Return the group sizes of the newest batch, and what selection makes of the prompts; empty before the first."""
    if not (status.census and status.census.sampling):
        return ""
    prompts = status.census.prompts
    active = f", {prompts.get('active', 0):,} of {sum(prompts.values()):,} prompts active"
    return sizes(status.census.sampling) + active * status.selects_prompts


def sampling_by_batch(report: RunReport) -> dict[int, BatchSampling]:
    counted = {row["step"] + 1: census for row in report["history"]["steps"] if (census := row.get("census"))}
    return {n: msgspec.convert(one["sampling"], BatchSampling) for n, one in counted.items() if "sampling" in one}


def _selection(report: RunReport) -> str:
    if report["config"]["allocation"]["options"].get("curriculum") == 0:
        return "no curriculum"
    counted = [census for row in report["history"]["steps"] if (census := row.get("census"))]
    if not (strengths := [found for census in counted if (found := census.get("curriculum_strength")) is not None]):
        return "preferred prompts with mixed outcomes"
    if not any(strengths):
        return "no curriculum, since no gain was measured"
    return f"curriculum at {fmean(strengths):.0%} strength on average"


def overall_variance(report: RunReport) -> RelativeVariance | None:
    found = report["allocation"].get("variance")
    return msgspec.convert(found, RelativeVariance) if found else None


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
    yield "allocation", sizes(whole) + f"; groups: {stops(whole)}" * bool(whole.stops.keys() - {"all_ended", "control"})
    if report["allocation"].get("selects_prompts") and (census := report["history"]["steps"][-1].get("census")):
        counts = Counter(census["prompts"])
        rare = f"{counts['solved']:,} solved and {counts['hopeless']:,} hopeless"
        yield "selection", f"{_selection(report)}; at the end, {rare} of {counts.total():,}"
    if replayed := fmean(row["stats"].get("replay_share", 0) for row in report["history"]["steps"]):
        yield "replay", f"stored successes had {replayed:.0%} of the positive advantages"
    if variance := overall_variance(report):
        uniform = max(report["config"]["allocation"]["rollouts_per_prompt"], 2)
        yield "gradient variance", f"{variances(variance, between=False)}, relative to fixed groups of {uniform:g}"
        if text := advice(variance):
            yield "advice", text
