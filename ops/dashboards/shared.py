"""Panels that appear on more than one dashboard."""

from __future__ import annotations

from collections.abc import Mapping

from ops.dashboards.panels import Curve, graph, histogram, recent

PER_S = "$__rate_interval"
TOKENS_PER_S = "suffix: tokens/s"
SHARE = "percentunit"


def rate(counter: str, legend: str) -> Curve:
    return Curve(f"rate({counter}[{PER_S}])", legend)


def rate_by(label: str, counter: str) -> Curve:
    return Curve(f"sum by ({label}) (rate({counter}[{PER_S}]))", "{{" + label + "}}")


def per_batch(counter: str, legend: str, label: str = "") -> Curve:
    """Return the mean increase of a counter in a batch, by its `label` if it has one."""
    batches = f"sum by (run) {recent('gvm_learner_batches_total')}"
    return Curve(
        f"sum by (run{f', {label}' * bool(label)}) {recent(counter)} / on (run) group_left () {batches}", legend
    )


def shares_by(label: str, counter: str) -> Curve:
    return Curve(f"sum by ({label}) {recent(counter)} / scalar(sum{recent(counter)})", "{{" + label + "}}")


def in_words(curve: Curve, label: str, words: Mapping[str, str]) -> Curve:
    """Return the curve with words in place of the values of a label."""
    expr = curve.expr
    for value, text in words.items():
        expr = f'label_replace({expr}, "{label}", "{text}", "{label}", "{value}")'
    return Curve(expr, curve.legend)


def share(curve: Curve) -> Curve:
    """Return a rate that is a share. Counters move once a heartbeat, and `rate` extrapolates, so it may overshoot 1."""
    return Curve(f"clamp_max({curve.expr}, 1)", curve.legend)


def mean(metric: str) -> str:
    """Return the query for the mean of a histogram metric."""
    return f"sum by (run) {recent(f'{metric}_sum')} / sum by (run) {recent(f'{metric}_count')}"


def spent(metric: str, limit: str) -> str:
    """Return the query for the mean of a histogram metric, divided by a budget."""
    return f'{mean(metric)} / on (run) group_right () gvm_budget_per_prompt{{limit="{limit}"}}'


PROGRESS = Curve("time() - gvm_last_progress_timestamp_seconds", "{{role}} {{instance}}")
TOKENS_BY_FATE = graph(
    "Tokens by disposition",
    "Every generated token has one disposition; the height is their total. Those in left_out had a gradient too "
    "small to be worth the learner's time.",
    "short",
    Curve("sum by (fate) (gvm_tokens)", "{{fate}}"),
    stacked=True,
)
SPEED = graph(
    "Tokens a second",
    "Sampled by the engines now, and trained on in the last batches. The gap is what tokens by disposition explains.",
    TOKENS_PER_S,
    Curve(f"sum(rate(gvm_engine_tokens_total[{PER_S}]))", "sampled"),
    Curve("sum(gvm_learner_tokens_per_second)", "trained"),
)
GAIN = graph(
    "Gain of the allocation",
    "Signal per token over that of uniform sampling, with its 95 % interval. It is not the speed of learning.",
    "none",
    Curve("gvm_allocator_gain", "{{bound}}"),
)
ZERO_SIGNAL = graph(
    "Groups without a gradient",
    "Share of the groups of a batch in which all rollouts have the same reward.",
    SHARE,
    Curve("gvm_zero_signal_share", "share"),
)
MISMATCH = graph(
    "Log-prob mismatch",
    "Mean distance between the learner's log-probs and those at sampling. Large: too much lag for the learning "
    "rate, or an engine with other weights.",
    "suffix: nats",
    Curve("gvm_logprob_mismatch", "mismatch"),
    Curve("gvm_sampler_kl", "KL to the sampler"),
)
ESS = graph(
    "Effective sample size",
    "Of the importance weights, as a share of the tokens. Low: the batch is too far from the policy.",
    SHARE,
    Curve("gvm_effective_sample_size", "share"),
)
VARIANCE = graph(
    "Gradient variance",
    "Measured by the learner: trace of the covariance, from rollouts and prompts, and the squared expected gradient.",
    "sci",
    Curve("gvm_gradient_variance", "variance"),
    Curve("gvm_gradient_signal", "signal"),
)
DISK = graph(
    "Free disk space",
    "Where each process writes its files.",
    "bytes",
    Curve("gvm_disk_free_bytes", "{{role}} {{instance}}"),
    Curve("gvm_disk_needed_bytes", "still needed"),
)
MEMORY = graph(
    "Resident memory", "Of every process.", "bytes", Curve("gvm_process_resident_memory_bytes", "{{role}} {{instance}}")
)
CPU = graph(
    "CPU", "Cores in use by every process.", "none", rate("gvm_process_cpu_seconds_total", "{{role}} {{instance}}")
)
GPU = graph(
    "GPU memory",
    "In use, as a share. Empty without a GPU.",
    SHARE,
    Curve("gvm_gpu_memory_used_bytes / gvm_gpu_memory_bytes", "{{role}} {{instance}}"),
)
GPU_USE = graph(
    "GPU utilization",
    "Share of time in which it computes. Empty without a GPU or without nvidia-ml-py.",
    SHARE,
    Curve("gvm_gpu_utilization", "{{role}} {{instance}}"),
)
LAG = histogram("Lag", "Of trained rollouts, by their oldest token.", "suffix: batches", "gvm_lag_batches")
VERDICTS = graph(
    "Verdicts a second",
    "Unscorable is a failure of the verifier, never a wrong answer.",
    "none",
    rate_by("verdict", "gvm_verdicts_total"),
    stacked=True,
)
PRODUCERS_WAIT = graph(
    "Producers' idle share",
    "Part of the time in which a producer had nothing to do, by what it waited for. Work: the learner is slower.",
    SHARE,
    share(Curve(f"avg by (reason) (rate(gvm_producer_wait_seconds_total[{PER_S}]))", "{{reason}}")),
)
LEARNER_WAIT = graph(
    "Learner's idle share",
    "Part of the time in which the learner waited for a batch: sampling is the bottleneck.",
    SHARE,
    share(rate("gvm_learner_wait_seconds_total", "batch")),
)
