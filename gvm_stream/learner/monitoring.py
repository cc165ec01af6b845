"""Puts the learner's batches into its metrics."""

from __future__ import annotations

import time
from collections import Counter

from gvm_stream.allocator.types import Disposition
from gvm_stream.learner.trainer import StepResult
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.pace import Pace
from gvm_stream.stream.protocol.messages import Batch


def export_pace(metrics: Metrics, pace: Pace) -> None:
    batch_s, tokens_per_s = pace.read(time.monotonic())
    metrics.set("gvm_batch_seconds", batch_s)
    metrics.set("gvm_learner_tokens_per_second", tokens_per_s)


def export_batch(metrics: Metrics, pace: Pace, batch: Batch, result: StepResult, max_lag: int) -> None:
    stats = result.stats
    metrics.count("gvm_learner_batches", label="trained" if result.trained else "skipped")
    if result.cause:
        metrics.count("gvm_learner_skips", label=result.cause)
    metrics.observe("gvm_learner_step_seconds", stats.seconds)
    trained = set(result.fates.get(Disposition.TRAINED, ()))
    rollouts = [r for group in batch.groups for r in group.rollouts if r.rollout_id in trained]
    lags = Counter(rollout.lag for rollout in rollouts)
    tokens = sum(len(rollout.tokens) // 4 for rollout in rollouts)
    pace.batch_done(time.monotonic(), tokens)
    metrics.count("gvm_learner_tokens", tokens)
    metrics.observe_counts("gvm_lag_batches", lags)
    metrics.count("gvm_rollouts_at_max_lag", lags[max_lag])
    metrics.count("gvm_tokens_clamped", result.clamped_tokens)
    metrics.count("gvm_learner_shared_tokens", result.shared_tokens)
    metrics.set("gvm_loss", stats.loss)
    metrics.set("gvm_grad_norm", stats.grad_norm)
    metrics.set("gvm_learning_rate", stats.lr)
    metrics.set("gvm_reward_mean", stats.reward_mean)
    metrics.set("gvm_zero_signal_share", stats.zero_signal_groups / max(stats.groups, 1))
    metrics.set("gvm_unsolved_share", stats.unsolved_groups / max(stats.groups, 1))
    metrics.set("gvm_cut_share", stats.cut_share)
    metrics.set("gvm_mean_response_tokens", stats.response_tokens)
    metrics.set("gvm_logprob_mismatch", stats.mismatch)
    metrics.set("gvm_sampler_kl", stats.sampler_kl)
    metrics.set("gvm_effective_sample_size", stats.effective_sample_size)
    metrics.set("gvm_entropy", stats.entropy)
    metrics.set("gvm_kl", stats.kl)
    metrics.set("gvm_learning_rate_too_high", float(bool(stats.lr_warning)))
    if stats.update_kl is not None and stats.update_kl_target is not None:
        metrics.set("gvm_update_kl", stats.update_kl)
        metrics.set("gvm_update_kl_target", stats.update_kl_target)
    if stats.noise is not None:
        metrics.set("gvm_gradient_variance", stats.noise.variance)
        metrics.set("gvm_gradient_signal", stats.noise.signal)
        metrics.set("gvm_noise_scale_tokens", stats.noise.noise_scale)
