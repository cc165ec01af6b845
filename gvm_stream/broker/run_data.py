"""The fields of a run's state, and the queries on them. `RunState` changes them by the entries of the journal."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable

import msgspec

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.types import (
    Disposition,
    PromptId,
    WorkItem,
)
from gvm_stream.broker.costs.meter import MeasuredCosts
from gvm_stream.broker.evaluation.heldout_rounds import Evaluation
from gvm_stream.broker.evaluation.size import EvaluationSize
from gvm_stream.broker.history.categories import CategoryShares
from gvm_stream.broker.history.flaky import FlakyPrompts
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rejected import RejectedAnswers
from gvm_stream.broker.history.set_aside import UnscorableRows
from gvm_stream.broker.history.stops import LastStops
from gvm_stream.broker.history.verdict import verdict_so_far
from gvm_stream.broker.storage.decisions import DecisionRecorder, DecisionReplay
from gvm_stream.broker.storage.journal import (
    LastBatchChosen,
    LengthEstimated,
    WeightsPublished,
)
from gvm_stream.config import Config
from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.estimators.advantages import PosteriorBaseline
from gvm_stream.methods import load_methods
from gvm_stream.sample import is_evaluation
from gvm_stream.tasks.data.mixing import add_training_sets
from gvm_stream.tasks.data.prompts import PromptSet, measured


class RunData:
    def __init__(
        self,
        config: Config,
        train: Iterable[PromptId],
        heldout: list[PromptId],
        prompt_tokens: Iterable[int] | None = None,
        prompts: PromptSet | None = None,
    ) -> None:
        """`prompt_tokens` gives the length of each training prompt in tokens, and `prompts` their labels."""
        self.config, self._prompts = config, prompts
        self.methods = load_methods(config, "shared")
        settings = allocator_settings(config.allocation, max_tokens=self.methods.max_cost, steps=config.run.steps)
        ranks_last = config.verifier.overlong.mode != "score"
        settings = msgspec.structs.replace(settings, truncated_last=ranks_last)
        self.allocator = OnlineAllocator(settings, seed=config.run.seed)
        planner, advantage = self.allocator.planner, self.methods.advantage
        if isinstance(planner, PolicyPlanner) and isinstance(advantage, PosteriorBaseline):
            planner.signal_threshold = advantage.threshold
        self._decider: DecisionRecorder | DecisionReplay | None = None
        cost = config.allocation.prompt_token_cost
        costs = None if prompt_tokens is None else [cost * tokens for tokens in prompt_tokens]
        add_training_sets(self.allocator, config.data, list(train), costs, prompts.unnamed_set if prompts else "")
        self.evaluation = Evaluation(
            heldout, self.allocator.account, config.allocation.max_attempts, config.eval_sampling.max_tokens
        )
        self.flaky = FlakyPrompts(config.verifier.flaky_share)
        self.unscorable = UnscorableRows()
        self._heldout = heldout
        self._set_evaluation_size(EvaluationSize.at_start(config))
        self.record = Record()
        self.rejected = RejectedAnswers()
        self.stops = LastStops(len(self.allocator.prompts.ids))
        self.categories = CategoryShares(prompts, config.data)
        self.owners: dict[int, str] = {}
        """Maps the id of each work item in flight to the identity of its producer."""
        self.last_seq: dict[str, int] = {}
        """Maps the identity of each producer to the number of its newest message of rollouts."""
        self.reported: Counter[str] = Counter()
        """Maps the identity of each producer to the number of tokens in all outcomes that it has sent."""
        self.oldest_checkpoint_step = 0
        """Every checkpoint includes the batches before this one."""
        self.seconds = 0.0
        """Time from the start of the run to the newest journal entry that has a time."""
        self.started = False
        """True once the learner has published weights."""
        self.ended = False
        """True once there is nothing left to do."""
        self.last: LastBatchChosen | None = None
        """The run's last batch, set once a budget has ended the sampling for training."""
        self.length: LengthEstimated | None = None
        self.costs: MeasuredCosts | None = None
        self.comparing: tuple[str, ...] = ()
        """The parts of the reward that need whole groups."""
        self.lost_batches = 0
        """Number of committed batches that the spool has lost in the course of the run."""
        self.newest_version = -1
        """Highest policy version that the learner has published or named in a result; -1 if there is none."""
        self.published: WeightsPublished | None = None
        self.reward_code = ""
        """Checksum of the user's rewards and tools; empty if it is not known."""

    @property
    def steps(self) -> int:
        """Number of batches after which the run ends, as far as it is known."""
        return min(self.config.run.steps, self.last.steps) if self.last else self.config.run.steps

    @property
    def evaluated_prompts(self) -> int:
        """Number of prompts that evaluations take of each held-out set, at most."""
        return self.evaluation_size.prompts or self.config.eval.prompts

    @property
    def harm(self) -> str:
        """Sentences on a held-out score that has fallen beyond its interval; empty if it has not."""
        return verdict_so_far(self.record, judged_in_groups=bool(self.comparing)).harm

    @property
    def expected_steps(self) -> int:
        """Number of batches of the run, which is an estimate while a budget is not used up."""
        return self.length.steps if self.length and not self.last else self.steps

    def lag(self, version: int, step: int) -> int:
        """Return the number of training batches between policy `version` and the policy that is trained on batch
        `step`. Skipped batches leave the version as it is, so it stands for the last batch that has it. Raise
        ValueError for a version that is not known."""
        if not 0 <= version <= self.newest_version:
            raise ValueError(f"policy version {version} is not known; the newest is {self.newest_version}")
        return max(0, step - bisect_right(self.record.steps, version, key=lambda row: row.version))

    def item(self, rollout_id: int) -> WorkItem | None:
        """Return the running attempt at a rollout of training or evaluation, if there is one."""
        return (self.evaluation if is_evaluation(rollout_id) else self.allocator).ledger.item(rollout_id)

    def step_of(self, item: WorkItem) -> int:
        """Return the batch that a running rollout is in now, or the step of its evaluation."""
        return item.step if is_evaluation(item.rollout_id) else self.allocator.steps_of(item)[0]

    def group_of(self, rollout_id: int) -> str:
        """Return a name for the group of a rollout in flight if groups are judged as a whole, or else an empty
        string."""
        return f"{item.group} {item.prompt}" if self.comparing and (item := self.item(rollout_id)) else ""

    def attempt_of(self, rollout_id: int) -> int:
        """Return the running attempt of a work item in flight."""
        item = self.item(rollout_id)
        assert item is not None, "work in somebody's hands is running"
        return item.attempt

    @property
    def num_running(self) -> int:
        return self.allocator.ledger.num_running + self.evaluation.ledger.num_running

    @property
    def conserved(self) -> bool:
        """True if attempts issued = running + ended, and tokens reported = the sum of their dispositions."""
        ledgers = self.allocator.ledger, self.evaluation.ledger
        account = self.allocator.account
        tokens = sum(ledger.tokens for ledger in ledgers) + account.tokens[Disposition.EXTRA] == account.generated
        return tokens and all(ledger.conserved() for ledger in ledgers)

    @property
    def rollouts_trained(self) -> int:
        """Number of training rollouts that the learner has finished with."""
        rollouts = self.allocator.account.rollouts
        finished = Disposition.TRAINED, Disposition.ZERO_SIGNAL, Disposition.LEFT_OUT, Disposition.STALE
        return sum(rollouts[disposition] for disposition in finished)

    def _set_evaluation_size(self, size: EvaluationSize) -> None:
        self.evaluation_size, self.evaluation.prompts = size, self._heldout
        if size.prompts and self._prompts:
            self.evaluation.prompts = [prompt.id for prompt in measured(self._prompts, size.prompts)]
