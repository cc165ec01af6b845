"""One dashboard for each part of a run, to find out why something goes wrong."""

from gvm_stream.metrics.dashboards.panels import Curve, dashboard, graph, histogram, quantiles
from gvm_stream.metrics.dashboards.shared import (
    CPU,
    DISK,
    ESS,
    GPU,
    GPU_USE,
    LAG,
    LEARNER_WAIT,
    MEMORY,
    MISMATCH,
    PER_S,
    PRODUCERS_WAIT,
    SHARE,
    SPEED,
    TOKENS_BY_FATE,
    TOKENS_PER_S,
    VARIANCE,
    VERDICTS,
    rate,
    rate_by,
    share,
)

ENGINES = dashboard(
    "engines",
    "engines",
    "Producers: sampling, weight updates, verdicts.",
    {
        "Sampling": [
            graph(
                "Tokens a second",
                "Sampled by every producer, and computed. Rollouts that begin alike may share a forward pass.",
                TOKENS_PER_S,
                rate("gvm_engine_tokens_total", "{{instance}}"),
                rate("gvm_engine_computed_tokens_total", "{{instance}} computed"),
            ),
            graph(
                "Rollouts in the engine",
                "In generation, and in its queue.",
                "none",
                Curve("gvm_engine_running", "running {{instance}}"),
                Curve("gvm_engine_waiting", "waiting {{instance}}"),
            ),
            quantiles("Time of a rollout", "From order to completion.", "s", "gvm_rollout_seconds"),
            graph(
                "Key-value cache",
                "Share in use; recomputed at 1: weight updates have it computed again.",
                SHARE,
                Curve("gvm_engine_cache_used", "{{instance}}"),
                Curve("gvm_engine_cache_recomputed", "recomputed {{instance}}"),
            ),
            graph(
                "Preemptions a second",
                "Rollouts that the engine puts back for want of key-value memory, and computes again.",
                "none",
                rate("gvm_engine_preemptions_total", "{{instance}}"),
            ),
            PRODUCERS_WAIT,
        ],
        "Weights": [
            quantiles("Weight update", "From announcement to in force.", "s", "gvm_weight_update_seconds"),
            quantiles("Stall", "Generation stands still for an update.", "s", "gvm_weight_stall_seconds"),
            graph(
                "Weights fetched",
                "Bytes a second from the learner's weight server. Whole files are for hosts that join.",
                "Bps",
                Curve(f"sum by (form) (rate(gvm_weights_fetched_bytes_total[{PER_S}]))", "{{form}}"),
            ),
            graph(
                "Canary",
                "Mean difference of log-probs between engine and learner after an update, in nats; quarantined at 1.",
                "none",
                Curve("gvm_canary_difference", "difference {{instance}}"),
                Curve("gvm_engine_quarantined", "quarantined {{instance}}"),
            ),
            graph(
                "Versions behind",
                "Policy versions between the newest one published and the engine's.",
                "none",
                Curve("max by (run) (gvm_policy_version) - on (run) group_right () gvm_engine_version", "{{instance}}"),
            ),
        ],
        "Verdicts": [
            quantiles("Time of a verdict", "From completion to verdict.", "s", "gvm_verify_seconds"),
            graph("Verifier queue", "Responses that wait.", "none", Curve("gvm_verifier_waiting", "{{instance}}")),
            VERDICTS,
            graph(
                "Reward down",
                "1 while a producer waits for its reward.",
                "none",
                Curve("gvm_reward_down", "{{instance}}"),
            ),
            graph("Unscorable a second", "By cause.", "none", rate_by("cause", "gvm_unscorable_total"), stacked=True),
            graph(
                "Verifier processes lost a second",
                "They crashed or ran into the time limit.",
                "none",
                rate("gvm_verifier_killed_total", "{{instance}}"),
            ),
            graph(
                "Calls and tokens of the judge a second",
                "Refused requests are no calls. Tokens are those that it reads and writes.",
                "none",
                rate("gvm_judge_calls_total", "calls {{instance}}"),
                rate("gvm_judge_tokens_total", "tokens {{instance}}"),
            ),
        ],
        "Machines": [CPU, MEMORY, GPU, GPU_USE],
    },
)

LEARNER = dashboard(
    "learner",
    "learner",
    "Training steps, their numbers, and how old their data is.",
    {
        "Numbers": [
            graph("Loss", "Of the last batch.", "none", Curve("gvm_loss", "loss")),
            graph("Learning rate", "0 for a skipped batch.", "sci", Curve("gvm_learning_rate", "rate")),
            graph(
                "KL of an update",
                "Per token, at the last measurement. It falls below its target as the learning rate decays.",
                "sci",
                Curve("gvm_update_kl", "measured"),
                Curve("gvm_update_kl_target", "target"),
            ),
            graph(
                "Warnings",
                "1 while a given learning rate is far too high, or the last evaluation is worse than the first.",
                "none",
                Curve("gvm_learning_rate_too_high", "rate too high"),
                Curve("gvm_heldout_fallen", "model got worse"),
            ),
            graph("Gradient norm", "Before clipping.", "none", Curve("gvm_grad_norm", "norm")),
            VARIANCE,
            MISMATCH,
            ESS,
            graph(
                "Entropy and KL",
                "Per response token of the last batch; KL from the reference model.",
                "suffix: nats",
                Curve("gvm_entropy", "entropy"),
                Curve("gvm_kl", "KL"),
            ),
            graph(
                "Truncated and unsolved",
                "Of the last batch: responses truncated at max_tokens, and groups without any accepted response.",
                SHARE,
                Curve("gvm_cut_share", "truncated"),
                Curve("gvm_unsolved_share", "unsolved"),
            ),
            graph(
                "Response length",
                "Mean over the last batch.",
                "suffix: tokens",
                Curve("gvm_mean_response_tokens", "length"),
            ),
            graph(
                "Clamped tokens a second",
                "Their log-ratio was out of bounds.",
                "none",
                rate("gvm_tokens_clamped_total", "clamped"),
            ),
        ],
        "Time": [
            quantiles("Training step", "Time of a step.", "s", "gvm_learner_step_seconds"),
            quantiles("Publishing weights", "Training stands still.", "s", "gvm_publish_seconds"),
            LEARNER_WAIT,
            SPEED,
            graph(
                "Shared tokens a second",
                "Not computed again, because they are in a common prefix.",
                "none",
                rate("gvm_learner_shared_tokens_total", "shared"),
            ),
            graph(
                "Batches a second",
                "By what was done.",
                "none",
                rate_by("result", "gvm_learner_batches_total"),
                rate("gvm_batches_repeated_total", "repeated"),
            ),
            graph(
                "Batches skipped",
                "Since the learner started, by cause.",
                "none",
                Curve("gvm_learner_skips_total", "{{cause}}"),
            ),
        ],
        "Age of the data": [
            LAG,
            graph(
                "At the bound",
                "Share of trained rollouts as old as allocation.max_lag admits.",
                SHARE,
                share(
                    Curve(
                        f"rate(gvm_rollouts_at_max_lag_total[{PER_S}]) / rate(gvm_lag_batches_count[{PER_S}])", "share"
                    )
                ),
            ),
            histogram(
                "Dropped for age, by acceptance",
                "Of the group that the rollout was in. On the left only: age costs hard prompts most.",
                SHARE,
                "gvm_stale_acceptance",
            ),
            histogram(
                "Dropped for age, by length",
                "At the top only: age costs long responses most.",
                "none",
                "gvm_stale_response_tokens",
            ),
        ],
        "Machine": [CPU, GPU, GPU_USE],
    },
)

STREAM = dashboard(
    "stream",
    "stream",
    "Work on its way: attempts, messages, waits, the spool.",
    {
        "Attempts": [
            graph(
                "Ended a second",
                "Attempts, by outcome.",
                "none",
                rate_by("outcome", "gvm_rollouts_total"),
                stacked=True,
            ),
            graph(
                "Account of attempts",
                "Issued = running + ended, always.",
                "none",
                Curve("gvm_attempts_issued_total", "issued"),
                Curve("gvm_rollouts_running + on (run) sum by (run) (gvm_rollouts_total)", "running + ended"),
            ),
            graph("Running", "Attempts issued and not ended.", "none", Curve("gvm_rollouts_running", "running")),
            graph(
                "Rollouts by disposition",
                "As for tokens.",
                "none",
                Curve("gvm_rollouts_by_fate", "{{fate}}"),
                stacked=True,
            ),
            graph(
                "Truncated per second",
                "Scored responses that reached max_tokens.",
                "none",
                Curve(f"sum(rate(gvm_rollouts_truncated_total[{PER_S}]))", "truncated"),
            ),
            TOKENS_BY_FATE,
        ],
        "Waits": [
            graph(
                "What the run waits for",
                "Part of the time; several at once count each.",
                SHARE,
                share(rate_by("reason", "gvm_run_wait_seconds_total")),
            ),
            PRODUCERS_WAIT,
            LEARNER_WAIT,
        ],
        "Messages and files": [
            graph(
                "Not used a second",
                "Messages that could not be read or used, and results that had been reported before.",
                "none",
                rate("gvm_messages_refused_total", "refused"),
                rate("gvm_rollouts_duplicate_total", "duplicate"),
            ),
            graph(
                "Refused a second",
                "Connections that may not join the run, by reason.",
                "none",
                rate_by("reason", "gvm_connections_refused_total"),
            ),
            graph("Spool", "Size on disk.", "bytes", Curve("gvm_spool_bytes", "spool")),
            graph("Spool queue", "Turns not on disk yet.", "none", Curve("gvm_spool_waiting", "turns")),
            DISK,
            MEMORY,
            graph(
                "Open files",
                "As a share of the limit.",
                SHARE,
                Curve("gvm_process_open_fds / gvm_process_max_fds", "{{role}} {{instance}}"),
            ),
            graph(
                "Uptime",
                "Since the process started.",
                "s",
                Curve("time() - gvm_process_start_time_seconds", "{{role}} {{instance}}"),
            ),
        ],
    },
)
