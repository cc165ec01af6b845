"""The history of a run: its batches, evaluations and verdicts."""

from __future__ import annotations

from bisect import bisect_right

import msgspec

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.allocator.monitoring.same_cost import UniformGroups
from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.allocator.statistics.reward_scale import RewardFloor
from gvm_stream.allocator.types import Disposition
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.entropy import EntropyTrend, entropy_trend
from gvm_stream.broker.history.rows import EvalRow, StepRow, set_row
from gvm_stream.broker.history.variance import VarianceHistory
from gvm_stream.common.error_kinds import OTHER_REASONS, kind_of
from gvm_stream.stream.protocol.messages import Evaluated, StepDone, StepStats
from gvm_stream.stream.report.heldout_scores import Measure, choose_measure, paired_change, target_score
from gvm_stream.stream.report.schema import DiagnosisKind
from gvm_stream.verify.reward.history import PartMeans, RewardHistory

MAX_REASONS = 20
SUPERSEDED = (
    "the evaluations up to batch {} do not compete with later ones, because the reward's code, the settings of "
    "evaluations or the release has changed since; their best model, if any, will be kept as checkpoints/best-N"
)
NEW_REWARD = (
    "the reward has changed after batch {}, so pass rates, stored successes and the diagnosis start afresh there"
)
DIAGNOSED = 200
"""Number of first batches, and of last ones, that a diagnosis looks at."""


class Record(msgspec.Struct):
    """History of a run, as plain data that is part of the saved state."""

    steps: list[StepRow] = []
    evaluations: list[EvalRow] = []
    restarts: int = 0
    """Number of restarts of the allocator."""
    resumes: int = 0
    """Number of those that followed a stop or the end of the run, and no failure."""
    stopped: bool = False
    """True from such a stop to the next restart."""
    collapsed: bool = False
    """True once the policy's entropy has collapsed, even if it rises again."""
    diagnosis: str = ""
    """Likely problem of the last batches; empty if there is none."""
    diagnosis_kind: DiagnosisKind | None = None
    diagnosed: list[str] = []
    """Every diagnosis made so far in the run."""
    judged: int = 0
    """Number of responses that the verifier has been asked about."""
    without_verdict: dict[str, int] = {}
    """Maps the reasons for missing verdicts to their numbers of responses, as `count_reason` counts them."""
    reward_errors: dict[str, int] = {}
    """The same for the errors that responses have caused, and for which they count as failures."""
    lost: dict[str, int] = {}
    """Number of processes that have died, by role."""
    before_restart: tuple[int, int] = (0, 0)
    """Number of responses judged, and of those without a verdict, when the allocator was last restarted."""
    rewards: RewardHistory = msgspec.field(default_factory=RewardHistory)
    judge_calls: int = 0
    judge_tokens: int = 0
    groups: int = 0
    """Number of groups in all committed batches."""
    best_after: int = 0
    """Number of batches after which weights are eligible as the best."""
    first_scores: dict[str, dict[str, float]] = {}
    """`EvalRound.by_prompt` of the first valid evaluation."""
    heldout_floor: RewardFloor = msgspec.field(default_factory=RewardFloor)
    variance: VarianceHistory = msgspec.field(default_factory=VarianceHistory)
    spent_tokens: dict[str, int] = {}
    """Sums of `Census.spent_tokens`."""
    reward_since: int = 0
    """Number of batches that had an earlier reward."""
    scored_at: tuple[int, float] | None = None
    """Step and epoch that rewards are told in all valid evaluations: those of the run's end, as it was expected at the
    first one. So a reward that changes with the step scores all of them alike."""
    trained_tokens: int = 0
    """Number of tokens in the learner's passes for all committed batches."""

    def __post_init__(self) -> None:
        self.groups = sum(row.stats.groups for row in self.steps)
        self.trained_tokens = sum(row.stats.computed_tokens for row in self.steps)

    @property
    def valid(self) -> list[EvalRow]:
        return [row for row in self.evaluations if row.valid]

    def supersede(self) -> None:
        """Note that the evaluations so far cannot be compared with later ones."""
        self.evaluations = [msgspec.structs.replace(row, superseded=True) for row in self.evaluations]
        self.first_scores, self.heldout_floor, self.scored_at = {}, RewardFloor(), None

    def forget_rewards(self) -> None:
        """Note that later batches and evaluations have another reward."""
        self.supersede()
        self.reward_since, self.rewards = len(self.steps), RewardHistory()
        self.diagnosis, self.diagnosis_kind, self.diagnosed = "", None, []

    @property
    def superseded(self) -> int:
        """Number of batches of the last evaluation that does not compete with later ones; -1 if there is none."""
        return max([self.best_after or -1, *(row.step for row in self.evaluations if row.superseded)])

    @property
    def change_notice(self) -> str:
        """Sentence on the figures that no longer count; empty if all do."""
        evaluations = SUPERSEDED.format(self.superseded) if self.superseded >= 0 else ""
        return "; ".join(filter(None, (NEW_REWARD.format(self.reward_since) if self.reward_since else "", evaluations)))

    def restarted(self) -> None:
        """Count a restart of the allocator. The verifier may have been repaired meanwhile."""
        self.restarts += 1
        self.resumes, self.stopped = self.resumes + self.stopped, False
        self.before_restart = self.judged, sum(self.without_verdict.values())

    def judge(self, reason: str | None) -> bool:
        """Count one response, with the reason if it has no verdict. Return True if this reason is a new one."""
        self.judged += 1
        return reason is not None and count_reason(self.without_verdict, reason)

    def step_done(
        self,
        done: StepDone,
        *,
        seconds: float,
        generated: int,
        rollouts: int,
        census: Census | None = None,
        meter: VarianceMeter | None = None,
        uniform: UniformGroups | None = None,
    ) -> EntropyTrend | None:
        """Add a batch to the history. Return the trend of the entropy if it collapses with this batch for the first
        time, and None otherwise."""
        parts = self.rewards.parts.pop(done.step, PartMeans()).means()
        variance = self.variance.add(meter or VarianceMeter(), done.stats.variance, uniform)
        row = StepRow(
            step=done.step,
            version=done.version,
            trained=done.trained,
            seconds=round(seconds, 3),
            generated=generated,
            rollouts=rollouts,
            stats=done.stats,
            census=census,
            parts=parts,
            variance=variance,
        )
        self.steps.append(row)
        self.groups += done.stats.groups
        self.trained_tokens += done.stats.computed_tokens
        for state, tokens in census.spent_tokens.items() if census else ():
            self.spent_tokens[state] = self.spent_tokens.get(state, 0) + tokens
        if self.collapsed or not done.stats.entropy:
            return None
        trend = entropy_trend(stats.entropy for stats in self.first_and_last())
        self.collapsed = trend is not None and trend.collapsed
        return trend if self.collapsed else None

    def first_and_last(self, start: int = 0) -> list[StepStats]:
        """Return the figures of the first `DIAGNOSED` batches from `start` on, and of as many last ones."""
        end = start + DIAGNOSED
        return [row.stats for row in self.steps[start:end] + self.steps[max(end, len(self.steps) - DIAGNOSED) :]]

    def evaluated(self, result: EvalRound, seconds: float, account: TokenAccount) -> EvalRow:
        """Add a finished evaluation to the history, and return its row."""
        scores, first = result.by_prompt(), not self.valid
        self.first_scores = scores if first else self.first_scores
        changes = {name: paired_change(self.first_scores.get(name, {}), one) for name, one in scores.items()}
        row = EvalRow(
            result.step,
            result.version,
            result.accuracy,
            result.standard_error,
            len(result.rewards),
            round(seconds, 3),
            account.generated,
            account.tokens[Disposition.EVALUATION],
            result.pass_at_k,
            result.planned,
            result.pass_at_k_errors,
            {name: set_row(part) for name, part in result.by_set().items()},
            result.reward,
            result.parts.means(),
            result.reward_standard_error,
            greedy=set_row(result.greedy) if result.greedy and result.greedy.complete else None,
            changes={name: change for name, change in changes.items() if change and not first},
        )
        self.evaluations.append(row)
        return row

    @property
    def success_guessed(self) -> bool:
        return self.rewards.guessed or self.rewards.unstated or any(row.reward is None for row in self.evaluations)

    @property
    def measure(self) -> Measure:
        scored = [(row.accuracy, row.reward) for row in self.valid]
        return choose_measure(scored, guessed=self.success_guessed)

    @property
    def target_score(self) -> float:
        """Highest held-out score that counts for `run.target_accuracy`."""
        return target_score([(row.accuracy, row.reward) for row in self.valid], guessed=self.success_guessed)

    def best(self) -> Evaluated | None:
        """Return which trained weights were evaluated last, and which were the best."""
        if not self.evaluations or not (newest := self.evaluations[-1]).step:
            return None
        measure = self.measure

        def rank(row: EvalRow) -> tuple[float, float, int]:
            return row.score(measure), row.mean_reward, row.step

        ranked = sorted((row for row in reversed(self.valid) if row.step > self.best_after), key=rank, reverse=True)
        best = ranked[0] if ranked else None
        return Evaluated(
            newest=newest.step,
            best=best.step if best else 0,
            best_version=best.version if best else None,
            superseded=max(self.superseded, 0),
            runners_up=tuple((row.step, row.version) for row in ranked[1:]),
        )

    def accuracy_at(self, step: int) -> EvalRow | None:
        """Return the last evaluation after `step` batches if it is valid, or else None."""
        rows = self.evaluations
        end = bisect_right(rows, step, key=lambda row: row.step)
        return next((row for row in rows[end - 1 : end] if row.step == step and row.valid), None)


def count_reason(counts: dict[str, int], reason: str) -> bool:
    """Count a reason under the first one of its kind, and return whether it is that one. Kinds beyond the first
    `MAX_REASONS` are counted together."""
    known = next((one for one in counts if kind_of(one) == kind_of(reason)), None)
    new = known is None and len(counts) < MAX_REASONS
    key = reason if new else OTHER_REASONS if known is None else known
    counts[key] = counts.get(key, 0) + 1
    return new
