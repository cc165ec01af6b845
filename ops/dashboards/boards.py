"""All dashboards by name, and two of them: the overview, and the one that shows what allocation gains."""

from gvm_stream.allocator.monitoring.same_cost import TOLERANCE
from gvm_stream.allocator.stop_reasons import STOPS
from ops.dashboards.panels import (
    Curve,
    dashboard,
    graph,
    health,
    histogram,
    number,
    quantiles,
    recent,
    side_by_side,
    with_band,
    with_level,
)
from ops.dashboards.parts import ENGINES, LEARNER, STREAM
from ops.dashboards.shared import (
    DISK,
    GAIN,
    GPU_USE,
    LAG,
    LEARNER_WAIT,
    MISMATCH,
    PRODUCERS_WAIT,
    PROGRESS,
    SHARE,
    SPEED,
    TOKENS_BY_FATE,
    VERDICTS,
    ZERO_SIGNAL,
    in_words,
    mean,
    per_batch,
    shares_by,
    spent,
)

SAME_COST_VARIANCE = with_band(
    with_level(
        graph(
            "Variance at the same cost",
            "Sampling variance of the gradient; uniform groups at the same cost have 1. The allocator's group sizes "
            f"and baseline pay below {1 - TOLERANCE:g}, and do harm above {1 + TOLERANCE:g}. The band is the 95 % "
            "interval of the measurement, which is left out while that is too wide. Only more prompts lower the "
            "variance between prompts. docs/allocation.md says what to change at which reading.",
            "none",
            Curve('gvm_same_cost_variance{of=~"measured|predicted|between_prompts"}', "{{of}}"),
        ),
        1,
    ),
    Curve('gvm_same_cost_variance{of="measured_low"}', "low"),
    Curve('gvm_same_cost_variance{of="measured_high"}', "high"),
)
IF_TARGET = ' * on (job, instance) group_left () sgn(gvm_relative_variance{of="target"})'
"""A factor that is 1 with a target, and NaN without."""
VARIANCE_TARGET = with_band(
    graph(
        "Variance and its target",
        "Sampling variance of the gradient; equal groups of allocation.rollouts_per_prompt have 1. The band is the "
        "95 % interval of the measurement. Empty unless a target is given.",
        "none",
        Curve('gvm_relative_variance{of=~"measured|predicted|target"}' + IF_TARGET, "{{of}}"),
    ),
    Curve('gvm_relative_variance{of="measured_low"}' + IF_TARGET, "low"),
    Curve('gvm_relative_variance{of="measured_high"}' + IF_TARGET, "high"),
)
STOP_REASONS = graph(
    "Reasons for stopping",
    "Shares of the groups.",
    SHARE,
    in_words(shares_by("reason", "gvm_exits_total"), "reason", STOPS),
    stacked=True,
)

OWN_TARGETS = 'up{job="gvm-stream"} or (up and on (job, instance) last_over_time(gvm_process_ended[1d]))'
"""A Prometheus may have foreign targets, and ours in a job of another name."""

OVERVIEW = dashboard(
    "overview",
    "overview",
    "Is it learning, is it healthy, where does the money go?",
    {
        "At a glance": side_by_side(
            SPEED,
            SAME_COST_VARIANCE,
            graph(
                "Rollouts a prompt",
                "Of the groups that closed, and of uniform groups that would cost as much.",
                "none",
                Curve(mean("gvm_group_rollouts"), "mean"),
                Curve("gvm_same_cost_rollouts", "uniform at the same cost"),
            ),
            STOP_REASONS,
        ),
        "Is it learning?": [
            number("Progress", "Training batches done.", SHARE, "gvm_batches_settled / gvm_batches_planned"),
            number("Held-out score", "Last accuracy, or mean reward if that judges.", "none", "gvm_heldout_score"),
            number("Policy version", "Newest one published.", "none", "gvm_policy_version"),
            health("Producers", "Connected.", "none", "gvm_producers", good_from=1),
            health("Ledger", "1: every attempt is accounted for.", "none", "gvm_ledger_conserved", good_from=1),
            health(
                "Time since progress",
                "Of the allocator.",
                "s",
                'time() - gvm_last_progress_timestamp_seconds{role="allocator"}',
                good_from=-600,  # the clocks may differ
                bad_from=600,
            ),
            graph(
                "Reward",
                "Mean of a batch, its parts before their weights, and the held-out mean.",
                "none",
                Curve("gvm_reward_mean", "reward"),
                Curve("gvm_reward_part_mean", "{{part}}"),
                Curve("gvm_heldout_reward", "held-out"),
            ),
            graph(
                "Accuracy",
                "Share of successes on held-out prompts.",
                SHARE,
                Curve("gvm_heldout_accuracy", "held-out"),
                Curve("gvm_heldout_set_accuracy", "{{set}}"),
            ),
            graph("Gradient norm", "Before clipping.", "none", Curve("gvm_grad_norm", "norm")),
            ZERO_SIGNAL,
        ],
        "Is it healthy?": [
            graph("Time since progress", "Of every process.", "s", PROGRESS),
            MISMATCH,
            LAG,
            VERDICTS,
            DISK,
            graph(
                "Processes",
                "1: its metrics can be read. Missing producers are gone without a goodbye.",
                "none",
                Curve(OWN_TARGETS, "{{job}} {{instance}}"),
                Curve("sum(gvm_process_ended)", "ending cleanly"),
                Curve("gvm_producers_missing", "missing producers"),
            ),
        ],
        "Where does the money go?": [TOKENS_BY_FATE, GAIN, PRODUCERS_WAIT, LEARNER_WAIT, GPU_USE, VARIANCE_TARGET],
    },
)

ALLOCATION = dashboard(
    "allocation",
    "allocation",
    "Which prompts get the rollouts, and what that gains.",
    {
        "What it gains": [
            GAIN,
            graph(
                "Gain in time",
                "Signal per second over that of uniform sampling, with its 95 % interval. It is no measured saving.",
                "none",
                Curve("gvm_allocator_time_gain", "{{bound}}"),
            ),
            graph(
                "Measured costs",
                "Time of one engine, one verifier worker or the learner for one of each.",
                "s",
                Curve("gvm_cost_seconds", "{{of}}"),
            ),
            graph(
                "What sets the pace",
                "Only what is saved on the side with the largest share shortens the run.",
                "percentunit",
                Curve("gvm_pace_share", "{{side}}"),
                stacked=True,
            ),
            SAME_COST_VARIANCE,
            VARIANCE_TARGET,
            graph(
                "Variance of a batch over its plan",
                "From squared gradient norms and coefficients. Empty without a variance target or prompt selection.",
                "suffix: x plan",
                Curve("gvm_gradient_variance_predicted / gvm_gradient_variance_target", "newest batch"),
            ),
            graph(
                "Noise scale",
                "Batch size at which the noise of the gradient equals its signal (arXiv 1812.06162).",
                "suffix: tokens",
                Curve("gvm_noise_scale_tokens", "noise scale"),
            ),
            graph(
                "Shadow price",
                "Decrease of variance per token of the last rollout.",
                "sci",
                Curve("gvm_price", "price"),
            ),
            ZERO_SIGNAL,
        ],
        "What it leaves out": [
            graph(
                "Active, solved and hopeless prompts",
                "By their expected acceptance rate. `gvm-stream prompts` lists them.",
                "none",
                Curve("gvm_prompts_by_state", "{{state}}"),
                stacked=True,
            ),
            graph(
                "Tokens on active, solved and hopeless prompts",
                "Share of the generated tokens, by the state of their prompt after the batch.",
                SHARE,
                shares_by("state", "gvm_tokens_by_state_total"),
                stacked=True,
            ),
            graph(
                "Curriculum strength",
                "How strongly prompts with mixed outcomes are preferred. It follows the predicted gain.",
                SHARE,
                Curve("gvm_curriculum_strength", "strength"),
            ),
            graph(
                "Tokens not spent",
                "What the skipped groups would have taken. Others took their place, so this is no saving.",
                "suffix: tokens per batch",
                per_batch("gvm_tokens_skipped_total", "{{state}}", "state"),
                stacked=True,
            ),
            graph(
                "Calibration error",
                "Mean distance between expected and observed acceptance rates.",
                SHARE,
                Curve("gvm_calibration_error", "error"),
            ),
        ],
        "What it spends": [
            graph(
                "Budget spent",
                "What a group takes over what the budget gives it. Empty for what the budget does not limit.",
                "suffix: x budget",
                Curve(spent("gvm_group_rollouts", "rollouts"), "rollouts"),
                Curve(spent("gvm_group_tokens", "tokens"), "tokens"),
            ),
            histogram("Group size", "Rollouts of the groups that closed.", "none", "gvm_group_rollouts"),
            STOP_REASONS,
        ],
        "On whom": [
            graph(
                "Share of rollouts, by category",
                "Of each set or label. Empty if the data has neither.",
                SHARE,
                Curve("gvm_category_rollout_share", "{{category}}"),
                stacked=True,
            ),
            graph(
                "Share of prompts, by category",
                "What uniform sampling would give each set or label.",
                SHARE,
                Curve("gvm_category_prompt_share", "{{category}}"),
                stacked=True,
            ),
            graph(
                "Held-out accuracy, by category",
                "A category that gets few rollouts and does not rise is starved.",
                SHARE,
                Curve("gvm_category_accuracy", "{{category}}"),
            ),
            graph(
                "Effective number of prompts",
                "It rises towards the number of training prompts, unless training narrows to a few.",
                "none",
                Curve("gvm_prompts_effective", "prompts"),
            ),
            graph(
                "Group size, by difficulty",
                "Difficulty is the mean acceptance rate of earlier groups.",
                "none",
                Curve(
                    f"sum by (acceptance) {recent('gvm_visit_rollouts_total')}"
                    f" / sum by (acceptance) {recent('gvm_visits_total')}",
                    "{{acceptance}}",
                ),
            ),
            graph(
                "Share of rollouts, by difficulty",
                "A share near 0 of prompts that there are many of: they are starved.",
                SHARE,
                shares_by("acceptance", "gvm_visit_rollouts_total"),
                stacked=True,
            ),
            graph(
                "Prompts, by difficulty",
                "By the mean of the posterior. They move to the right as the policy learns.",
                "none",
                Curve("gvm_prompts", "{{acceptance}}"),
                stacked=True,
            ),
            histogram("Acceptance", "Share of successes in the groups that closed.", SHARE, "gvm_acceptance"),
            graph(
                "Prompts left out",
                "Retired: shown to be dead or solved, for now. Quarantined: failed too often.",
                "none",
                Curve("gvm_prompts_retired", "retired"),
                Curve("gvm_prompts_quarantined", "quarantined"),
            ),
            quantiles(
                "Response length", "Of all scored responses, truncated ones included.", "none", "gvm_response_tokens"
            ),
        ],
    },
)

BOARDS = {"overview": OVERVIEW, "allocation": ALLOCATION, "engines": ENGINES, "learner": LEARNER, "stream": STREAM}
