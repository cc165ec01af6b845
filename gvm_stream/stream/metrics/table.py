"""The table of all metrics: name, type, unit, labels, buckets, and the process that serves each. docs/metrics.md is
made from it.

The values of labels come from closed sets, or they are names in the configuration. They are never a prompt, a request,
a version or the text of an error.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple, get_args

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.selection.states import STATES
from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.allocator.types import Disposition
from gvm_stream.stream.metrics.labels import Reason, SkipCause
from gvm_stream.verify.verdict import Cause

Role = Literal["allocator", "producer", "learner"]
ROLES: tuple[Role, ...] = get_args(Role)

SAME_COST_VARIANCES = ("predicted", "measured", "between_prompts", "measured_low", "measured_high")
VARIANCES = ("target", *SAME_COST_VARIANCES, "forecast")

UNKNOWN = math.nan
"""Start value of a gauge whose value must be measured first. 0 would be a false measurement, and an absent series would
look like a typing error in a query. Comparisons with NaN are false, so no alert fires on it."""

SECONDS = tuple(round(m * 10.0**e, 6) for e in range(-2, 4) for m in (1, 1.5, 2, 3, 5, 7))
"""Bucket bounds of times, from 10 ms to two hours in six steps per decade. A quantile read from them is wrong by less
than 30 %."""
TOKENS = tuple(2**e * m // 2 for e in range(3, 17) for m in (2, 3))[:-1]
ROLLOUTS = (0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 128, 256)
LAGS = (0, 1, 2, 3, 4, 6, 8, 16)
SHARES = (0.0, 0.05, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 1.0)

FATES = tuple(fate.value for fate in Disposition)
OUTCOMES = ("scored", "unscorable", "cancelled", "failed", "expired")
ACCEPTANCE = ("0-0.1", "0.1-0.3", "0.3-0.7", "0.7-0.9", "0.9-1")
"""Bins of the acceptance rate of a prompt, with the hardest prompts first."""
ACCEPTANCE_BOUNDS = (0.1, 0.3, 0.7, 0.9)


class Spec(NamedTuple):
    role: Role | Literal["every"]
    """The process that serves the metric. A metric that every process serves has the process's role as its label."""
    kind: Literal["counter", "gauge", "histogram"]
    name: str
    """The name in the code. Prometheus sees a counter as `name_total`."""
    help: str
    label: str = ""
    values: tuple[str, ...] = ()
    """All values that the label can have. Empty for a label whose values the configuration names."""
    buckets: tuple[float, ...] = ()
    unit: str = ""
    """Unit of the values. Empty means a plain number."""
    start: float = 0.0

    @property
    def exposed(self) -> str:
        """The name in Prometheus. For a histogram, `_bucket`, `_sum` and `_count` are appended to it."""
        return f"{self.name}_total" if self.kind == "counter" else self.name


def _every(kind: Literal["counter", "gauge"], name: str, text: str, unit: str = "", start: float = 0.0) -> Spec:
    return Spec("every", kind, name, text, "role", ROLES, unit=unit, start=start)


TABLE: tuple[Spec, ...] = (
    _every(
        "gauge",
        "gvm_last_progress_timestamp_seconds",
        "Unix time at which the process last made progress (allocator: any news of progress, producer: a token, "
        "learner: a micro-batch) or started.",
        unit="seconds",
    ),
    _every("gauge", "gvm_process_start_time_seconds", "Unix time at which the process started.", unit="seconds"),
    _every("gauge", "gvm_process_ended", "1 in the last scrape of a process that ends without an error, otherwise 0."),
    _every("counter", "gvm_process_cpu_seconds", "CPU time of the process.", unit="seconds"),
    _every("gauge", "gvm_process_resident_memory_bytes", "Resident memory of the process.", unit="bytes"),
    _every("gauge", "gvm_process_open_fds", "Number of open file descriptors."),
    _every("gauge", "gvm_process_max_fds", "Largest number of file descriptors that may be open."),
    _every(
        "gauge",
        "gvm_disk_free_bytes",
        "Free space on the disk that the process writes to.",
        unit="bytes",
        start=UNKNOWN,
    ),
    _every(
        "gauge", "gvm_gpu_memory_used_bytes", "Memory in use on the process's GPU, by all processes.", "bytes", UNKNOWN
    ),
    _every("gauge", "gvm_gpu_memory_bytes", "Total memory of the process's GPU.", "bytes", UNKNOWN),
    _every(
        "gauge",
        "gvm_gpu_utilization",
        "Share of time in which the process's GPU computes. Needs nvidia-ml-py.",
        "",
        UNKNOWN,
    ),
    # --- allocator ---
    Spec(
        "allocator",
        "counter",
        "gvm_attempts_issued",
        "Attempts at rollouts that were handed out, repeated attempts included.",
    ),
    Spec("allocator", "counter", "gvm_rollouts", "Attempts that ended, by outcome.", "outcome", OUTCOMES),
    Spec("allocator", "gauge", "gvm_rollouts_running", "Attempts that were issued and have not ended."),
    Spec(
        "allocator",
        "gauge",
        "gvm_ledger_conserved",
        "1 while the attempts issued equal those running plus those ended, otherwise 0.",
        start=1.0,
    ),
    Spec("allocator", "counter", "gvm_messages_refused", "Messages that the allocator could not read or use."),
    Spec(
        "allocator",
        "counter",
        "gvm_connections_refused",
        "Connections, and messages on them, that were refused because the sender may not join the run, by reason.",
        "reason",
        ("key", "revoked", "role", "handshake"),
    ),
    Spec("allocator", "counter", "gvm_rollouts_duplicate", "Results for attempts that had already ended."),
    Spec(
        "allocator",
        "counter",
        "gvm_batches_repeated",
        "Batches that a learner trained on again after it had been restarted.",
    ),
    Spec(
        "allocator",
        "histogram",
        "gvm_stale_acceptance",
        "Rollouts dropped because of their age, by the share of successes in their group. It shows whether hard "
        "prompts suffer.",
        buckets=SHARES,
    ),
    Spec(
        "allocator",
        "histogram",
        "gvm_stale_response_tokens",
        "Rollouts dropped because of their age, by length. It shows whether long responses suffer.",
        buckets=TOKENS,
        unit="tokens",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_tokens",
        "Generated tokens of this run, by disposition (what became of them). Their sum is all generated tokens.",
        "fate",
        FATES,
        unit="tokens",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_rollouts_by_fate",
        "Rollouts of this run, by the disposition of their tokens.",
        "fate",
        FATES,
    ),
    Spec("allocator", "gauge", "gvm_producers", "Number of connected producers."),
    Spec("allocator", "gauge", "gvm_producers_missing", "Producers that are gone without a goodbye, and not replaced."),
    Spec(
        "allocator", "gauge", "gvm_batches_settled", "Training batches that the learner is done with.", unit="batches"
    ),
    Spec("allocator", "gauge", "gvm_batches_planned", "Training batches of the whole run.", unit="batches"),
    Spec("allocator", "gauge", "gvm_policy_version", "Newest published policy version."),
    Spec(
        "allocator",
        "gauge",
        "gvm_heldout_accuracy",
        "Share of successes in the last held-out evaluation.",
        start=UNKNOWN,
    ),
    Spec("allocator", "gauge", "gvm_heldout_reward", "Mean reward of the last held-out evaluation.", start=UNKNOWN),
    Spec(
        "allocator",
        "gauge",
        "gvm_heldout_score",
        "Score of the last held-out evaluation by which the run is judged: its accuracy, or else its mean reward.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_heldout_fallen",
        "1 if the last held-out evaluation is worse than the first, beyond its 95 % interval.",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_reward_part_mean",
        "Mean of each part of the reward in the last batch, before its weight.",
        "part",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_heldout_set_accuracy",
        "Share of successes of each held-out set in the last evaluation, if there are several.",
        "set",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_allocator_gain",
        "How many times more tokens uniform allocation would need for the same gradient variance, with its 95 % "
        "interval. It is not the speed of learning. It is estimated from the control groups "
        "(`allocation.shadow_uniform`). For `elimination` without `unbiased`, it is the reward variance per token of "
        "the selected prompts divided by that of uniformly drawn ones.",
        "bound",
        ("estimate", "low", "high"),
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_allocator_time_gain",
        "The same as `gvm_allocator_gain` in seconds instead of tokens, by the measured costs.",
        "bound",
        ("estimate", "low", "high"),
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_cost_seconds",
        "Measured time that one engine, one verifier worker or the learner takes for one of each.",
        "of",
        ("prompt_token", "generated_token", "verdict", "trained_token"),
        unit="seconds",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_pace_share",
        "Share of each side in setting the pace of the run. The side that is busiest has the most.",
        "side",
        ("generation", "verification", "training"),
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_price",
        "Shadow price: the decrease of variance per token of the last rollout that was granted.",
        unit="variance per token",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_gradient_variance_predicted",
        "Variance of the mean gradient of the newest committed batch, predicted from its squared gradient norms and "
        "in their unit.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_same_cost_variance",
        "Variance of the gradient over the sampling variance of uniform groups at the same cost: the allocator's "
        "prediction, the learner's measurement with the bounds of its 95 % interval, and the further variance between "
        "prompts. A measurement is NaN while its interval is too wide.",
        "of",
        SAME_COST_VARIANCES,
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_same_cost_rollouts",
        "Size of the uniform groups that would cost as much as the recent batches.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_relative_variance",
        "A given variance target, and the figures of `gvm_same_cost_variance` in its unit: equal groups of "
        "`allocation.rollouts_per_prompt` have 1, so further rollouts lower them. Without a target, `forecast` is what "
        "the adaptive rule expected to predict. NaN where there is none.",
        "of",
        VARIANCES,
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_budget_per_prompt",
        "Mean budget of a group, by what the budget limits. NaN for what it does not limit. Under a variance target, "
        "the size of equal groups that would meet it.",
        "limit",
        ("rollouts", "tokens"),
        start=UNKNOWN,
    ),
    Spec("allocator", "histogram", "gvm_group_rollouts", "Number of rollouts in a closed group.", buckets=ROLLOUTS),
    Spec(
        "allocator", "histogram", "gvm_group_tokens", "Tokens spent on a closed group.", buckets=TOKENS, unit="tokens"
    ),
    Spec("allocator", "histogram", "gvm_acceptance", "Share of successes in a closed group.", buckets=SHARES),
    Spec("allocator", "counter", "gvm_exits", "Groups that ended, by reason.", "reason", tuple(STOPS)),
    Spec(
        "allocator",
        "gauge",
        "gvm_prompts",
        "Prompts in use, by the posterior mean of their acceptance rate.",
        "acceptance",
        ACCEPTANCE,
    ),
    Spec(
        "allocator",
        "counter",
        "gvm_visits",
        "Groups of committed batches, by the prior mean of the prompt's acceptance rate (from earlier groups only). "
        "Shadow-uniform groups are left out.",
        "acceptance",
        ACCEPTANCE,
    ),
    Spec(
        "allocator",
        "counter",
        "gvm_visit_rollouts",
        "Rollouts of the groups that `gvm_visits_total` counts.",
        "acceptance",
        ACCEPTANCE,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_prompts_retired",
        "Prompts that were shown to be dead or solved and are not sampled for some time.",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_prompts_by_state",
        "Training prompts, by what their expected acceptance rate says of them.",
        "state",
        STATES,
    ),
    Spec(
        "allocator",
        "counter",
        "gvm_tokens_by_state",
        "Generated tokens of the committed batches, by the state of their prompt after the batch.",
        "state",
        STATES,
        unit="tokens",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_curriculum_strength",
        "How strongly the adaptive rule prefers prompts with mixed outcomes, from 0 to 1. NaN without a curriculum.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "counter",
        "gvm_tokens_skipped",
        "Expected tokens of the groups that prompt selection has passed over, by the state of their prompt.",
        "state",
        STATES,
        unit="tokens",
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_calibration_error",
        "Mean distance between expected and observed acceptance rates in the run, over ten ranges of the expected one.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_gradient_variance_target",
        "Planned value of `gvm_gradient_variance_predicted`. Unless a variance target is given, it is a forecast.",
        start=UNKNOWN,
    ),
    Spec(
        "allocator",
        "gauge",
        "gvm_prompts_effective",
        "Effective number of prompts so far: (sum of their groups)^2 / sum of their groups^2.",
    ),
    *(
        Spec("allocator", "gauge", f"gvm_category_{name}", f"{what} of each set or label.", "category", start=UNKNOWN)
        for name, what in (
            ("prompt_share", "Share of the training prompts"),
            ("rollout_share", "Share of the training rollouts so far"),
            ("accuracy", "Last held-out accuracy"),
        )
    ),
    Spec("allocator", "gauge", "gvm_prompts_quarantined", "Prompts that failed too often and wait for another try."),
    Spec(
        "allocator",
        "counter",
        "gvm_run_wait_seconds",
        "Time that the run has waited, by reason. If it waits for several things at once, the time counts for each of "
        "them.",
        "reason",
        get_args(Reason),
        unit="seconds",
    ),
    Spec("allocator", "gauge", "gvm_spool_bytes", "Size of the spool on disk.", unit="bytes"),
    Spec("allocator", "gauge", "gvm_spool_waiting", "Turns of the allocator that are not on disk yet."),
    # --- producer ---
    Spec("producer", "gauge", "gvm_producer_info", "Always 1; the label is the producer's `--name`.", "producer"),
    Spec("producer", "counter", "gvm_engine_tokens", "Tokens sampled by the engine.", unit="tokens"),
    Spec(
        "producer",
        "counter",
        "gvm_engine_computed_tokens",
        "Response tokens that the engine has computed: fewer than those sampled if it decodes groups as trees.",
        unit="tokens",
    ),
    Spec("producer", "gauge", "gvm_engine_running", "Rollouts that the engine is generating."),
    Spec("producer", "gauge", "gvm_engine_waiting", "Rollouts in the engine's queue."),
    Spec("producer", "gauge", "gvm_engine_cache_used", "Share of the key-value cache in use."),
    Spec(
        "producer",
        "counter",
        "gvm_engine_preemptions",
        "Running rollouts that the engine put back into its queue because key-value memory was short.",
    ),
    Spec(
        "producer",
        "gauge",
        "gvm_engine_cache_recomputed",
        "1 if the key-value cache of running rollouts is recomputed after a weight update, 0 if it is kept.",
    ),
    Spec(
        "producer",
        "gauge",
        "gvm_engine_quarantined",
        "1 if the engine's log-probs of the canary do not match the learner's, so that the producer takes no work, "
        "otherwise 0.",
    ),
    Spec(
        "producer",
        "gauge",
        "gvm_canary_difference",
        "Mean difference between the engine's and the learner's log-probs of the canary after the last weight update, "
        "in nats.",
        start=UNKNOWN,
    ),
    Spec("producer", "gauge", "gvm_engine_version", "Policy version that the engine samples with.", start=UNKNOWN),
    Spec(
        "producer",
        "histogram",
        "gvm_rollout_seconds",
        "Time from the order of a rollout to its completion.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec(
        "producer",
        "histogram",
        "gvm_verify_seconds",
        "Time from the completion of a rollout to its verdict.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec("producer", "histogram", "gvm_response_tokens", "Length of scored responses.", buckets=TOKENS, unit="tokens"),
    Spec("producer", "counter", "gvm_rollouts_truncated", "Scored responses that were truncated at max_tokens."),
    Spec("producer", "counter", "gvm_verdicts", "Verdicts, by result.", "verdict", ("right", "wrong", "unscorable")),
    Spec("producer", "counter", "gvm_unscorable", "Responses without a verdict, by cause.", "cause", get_args(Cause)),
    Spec("producer", "gauge", "gvm_verifier_waiting", "Responses that wait for a free verifier process."),
    Spec("producer", "counter", "gvm_verifier_killed", "Verifier processes that ended while they checked a response."),
    Spec("producer", "counter", "gvm_judge_calls", "Requests to the judge, without those that it has refused."),
    Spec("producer", "gauge", "gvm_reward_down", "1 while the producer waits for its reward to work again."),
    Spec("producer", "counter", "gvm_judge_tokens", "Tokens that the judge has read and written."),
    Spec(
        "producer",
        "histogram",
        "gvm_weight_update_seconds",
        "Time from the announcement of weights until the engine samples with them.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec(
        "producer",
        "histogram",
        "gvm_weight_stall_seconds",
        "Time for which generation stands still during a weight update.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec(
        "producer",
        "counter",
        "gvm_weights_fetched_bytes",
        "Bytes of weights that this producer has fetched for its host, by their form.",
        "form",
        ("adapter", "delta", "whole"),
        unit="bytes",
    ),
    Spec(
        "producer",
        "counter",
        "gvm_producer_wait_seconds",
        "Time in which the producer had nothing to do, by what it waited for.",
        "reason",
        ("weights", "work", "verdicts", "reward"),
        unit="seconds",
    ),
    # --- learner ---
    *(
        Spec("learner", "gauge", name, text, unit=unit, start=UNKNOWN)
        for name, text, unit in (
            ("gvm_batch_seconds", "Time per batch, with all waits, over the last batch or half minute.", "seconds"),
            ("gvm_learner_tokens_per_second", "Trained response tokens per second, over the same batches.", "tokens"),
            ("gvm_disk_needed_bytes", "Further space that the run directory is expected to take.", "bytes"),
        )
    ),
    Spec("learner", "counter", "gvm_learner_tokens", "Response tokens that the learner trained on.", unit="tokens"),
    Spec(
        "learner",
        "counter",
        "gvm_learner_shared_tokens",
        "Tokens of prompts and responses that the learner did not compute again, because samples share them.",
        unit="tokens",
    ),
    Spec(
        "learner",
        "counter",
        "gvm_learner_batches",
        "Batches that the learner trained on or skipped.",
        "result",
        ("trained", "skipped"),
    ),
    Spec("learner", "counter", "gvm_learner_skips", "Skipped batches, by cause.", "cause", get_args(SkipCause)),
    Spec("learner", "counter", "gvm_learner_wait_seconds", "Time that the learner waited for a batch.", unit="seconds"),
    Spec(
        "learner",
        "histogram",
        "gvm_learner_step_seconds",
        "Duration of a training step.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec(
        "learner",
        "histogram",
        "gvm_publish_seconds",
        "Time that training stands still to gather weights. A background thread writes and announces them.",
        buckets=SECONDS,
        unit="seconds",
    ),
    Spec(
        "learner",
        "histogram",
        "gvm_lag_batches",
        "Lag of the rollouts trained on, measured from their oldest token.",
        buckets=LAGS,
        unit="batches",
    ),
    Spec(
        "learner",
        "counter",
        "gvm_rollouts_at_max_lag",
        "Rollouts trained on that were as old as `allocation.max_lag` allows.",
    ),
    Spec("learner", "counter", "gvm_tokens_clamped", "Tokens whose log-ratio was clamped.", unit="tokens"),
    Spec("learner", "gauge", "gvm_loss", "Loss of the last batch.", start=UNKNOWN),
    Spec("learner", "gauge", "gvm_learning_rate", "Mean learning rate of the last batch; 0 if skipped.", start=UNKNOWN),
    Spec(
        "learner",
        "gauge",
        "gvm_learning_rate_too_high",
        "1 while the run warns that a given `learner.lr` is too high, or that it has lowered a measured one.",
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_update_kl",
        "KL divergence between the policy before and after one optimiser step, per token, at the last measurement.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_update_kl_target",
        "The `gvm_update_kl` that a measured learning rate aims at.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec("learner", "gauge", "gvm_grad_norm", "Gradient norm of the last batch, before clipping.", start=UNKNOWN),
    Spec(
        "learner",
        "gauge",
        "gvm_gradient_variance",
        "Trace of the covariance of the gradient, at the last measurement.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_gradient_signal",
        "Squared norm of the expected gradient, at the last measurement. The estimate may be below 0.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_noise_scale_tokens",
        "Batch size at which noise equals signal: variance x tokens / signal (McCandlish et al., arXiv 1812.06162).",
        unit="tokens",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_reward_mean",
        "Mean reward of the last batch, over scored rollouts; under a variance target, over prompts.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_zero_signal_share",
        "Share of the groups of the last batch that have no gradient.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_unsolved_share",
        "Share of the groups of the last batch without any accepted response.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_cut_share",
        "Share of the responses of the last batch that were truncated at max_tokens.",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_mean_response_tokens",
        "Mean length of the responses of the last batch.",
        unit="tokens",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_logprob_mismatch",
        "Mean absolute difference between the learner's log-probs and those at sampling, for the last batch. It "
        "includes what the lag and the batch's earlier steps have changed.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_sampler_kl",
        "KL divergence between the policy that sampled the last batch and the learner's, per token. It is estimated as "
        "half the squared log-ratio.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_entropy",
        "Entropy of the policy per response token of the last batch.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_kl",
        "KL divergence from the reference model, or else from the teacher, per response token of the last batch.",
        unit="nats",
        start=UNKNOWN,
    ),
    Spec(
        "learner",
        "gauge",
        "gvm_effective_sample_size",
        "Effective sample size of the importance weights, as a share of the tokens.",
        start=UNKNOWN,
    ),
)


def by_acceptance(rates: Floats, amounts: Sequence[float] | None = None) -> dict[str, float]:
    """Return a dict from each label in `ACCEPTANCE` to the number of `rates` [N] in its bin, or to the sum of their
    `amounts` [N]."""
    bins = np.searchsorted(ACCEPTANCE_BOUNDS, rates, side="right")
    return dict(zip(ACCEPTANCE, np.bincount(bins, amounts, len(ACCEPTANCE)).tolist(), strict=True))
