"""Held-out evaluation: rounds of rollouts that producers make like all others, and that are scored but never trained
on. The learner may train during a round, but the engines get its newer weights only afterwards."""

from __future__ import annotations

import math
import statistics
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import compress, takewhile
from typing import Any

import msgspec

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.ledger import Ledger, Reception, has_attempts_left
from gvm_stream.allocator.statistics.reward_scale import RewardFloor
from gvm_stream.allocator.types import Cancelled, Disposition, Expired, Failed, Outcome, PromptId, Scored, WorkItem
from gvm_stream.common.reward_signal import SUCCESS_REWARD, GroupRewards
from gvm_stream.stream.report.heldout_scores import is_complete
from gvm_stream.tasks.data.prompts import set_of
from gvm_stream.verify.reward.history import PartMeans

SAMPLED, GREEDY = -1, -2
"""The values of `WorkItem.group` in evaluations."""


def pass_at_k(counts: Iterable[tuple[int, int]]) -> dict[str, float]:
    """Return for k = 1, 2, 4, ... the mean probability that at least one of k samples of a prompt succeeds. `counts`
    has (samples, successes) for each prompt.

    With n samples and c successes, 1 - C(n - c, k) / C(n, k) is unbiased for every n >= k (Chen et al. 2021, arXiv
    2107.03374). Prompts with fewer than k samples do not count for that k. The keys of the result are strings, as in
    JSON.
    """
    return {k: statistics.fmean(values) for k, values in _chances(counts).items()}


def pass_at_k_errors(counts: Iterable[tuple[int, int]]) -> dict[str, float]:
    """Return the standard errors of `pass_at_k`, from the differences between the prompts."""
    return {k: statistics.pstdev(values) / math.sqrt(len(values)) for k, values in _chances(counts).items()}


def _chances(counts: Iterable[tuple[int, int]]) -> dict[str, list[float]]:
    """Return for each k the pass@k estimate of every prompt that has at least k samples."""
    counts = list(counts)
    max_k, k, found = max((n for n, _ in counts), default=0), 1, {}
    while k <= max_k:
        found[str(k)] = [(math.comb(n, k) - math.comb(n - c, k)) / math.comb(n, k) for n, c in counts if n >= k]
        k *= 2
    return found


class EvalRound(msgspec.Struct):
    """A round of rollouts of held-out prompts, sampled by the weights of policy `version`."""

    step: int
    """Number of batches that this policy was trained on."""
    version: int
    planned: int
    left: int
    """Number of rollouts that have not ended."""
    queue: list[PromptId]
    """Prompts of the rollouts still to issue, in reverse order."""
    rewards: list[float] = []
    prompts: list[PromptId] = []
    """The prompt of each reward in `rewards`. Rounds saved by an older version of the program may have fewer."""
    truncated: int = msgspec.field(default=0, name="cut")
    """Number of scored responses that were truncated at `max_tokens`."""
    successes: list[bool] = []
    """Success flags of the last entries of `rewards`. Earlier entries count as a success from 0.5 on."""
    parts: PartMeans = msgspec.field(default_factory=PartMeans)
    tokens: list[int] = []
    """Response lengths of the last entries of `rewards`."""
    stand_ins: list[int] = []
    """Positions in `rewards` of those that rank last."""
    greedy: EvalRound | None = None
    """The greedy responses to the same prompts. They count in `left`, and in no other figure of this round."""

    def lower_stand_ins(self, floor: RewardFloor) -> None:
        """Give stand-ins the reward that they would have in training. `floor` learns from the real rewards."""
        if len(self.prompts) < len(self.rewards):
            return
        real, stand_ins = {prompt: list[int]() for prompt in self.prompts}, set(self.stand_ins)
        for position, prompt in enumerate(self.prompts):
            real[prompt] += [position] * (position not in stand_ins)
        won = self.accepted
        groups = {one: GroupRewards([self.rewards[i] for i in own], [won[i] for i in own]) for one, own in real.items()}
        floor.add(group.rewards for group in groups.values())
        floor.add_mixed(groups.values())
        for position in stand_ins:
            self.rewards[position] = floor.lowered(self.rewards[position], groups[self.prompts[position]].rewards)
        if self.greedy:
            self.greedy.lower_stand_ins(floor)

    def by_prompt(self) -> dict[str, dict[PromptId, float]]:
        """Return the `accuracy` and the mean `reward` of each prompt, and both with `greedy_` before their names."""
        found = {f"greedy_{name}": one for name, one in self.greedy.by_prompt().items()} if self.greedy else {}
        if self.complete and len(self.prompts) == len(self.rewards):
            samples = Counter(self.prompts)
            for name, values in (("accuracy", self.accepted), ("reward", self.rewards)):
                found[name] = dict.fromkeys(samples, 0.0)
                for prompt, value in zip(self.prompts, values, strict=True):
                    found[name][prompt] += value / samples[prompt]
        return found

    @property
    def next_part(self) -> EvalRound:
        """This round or its greedy part. A prompt's greedy response follows its samples, while the prompt is cached."""
        greedy = self.greedy
        return greedy if greedy and greedy.queue and greedy.queue[-1:] != self.queue[-1:] else self

    def add(self, prompt: PromptId, reward: float, *, success: bool, stand_in: bool = False) -> None:
        self.stand_ins += [len(self.rewards)] * stand_in
        self.prompts.append(prompt)
        self.rewards.append(reward)
        self.successes.append(success)

    @property
    def accepted(self) -> list[bool]:
        unstated = self.rewards[: len(self.rewards) - len(self.successes)]
        return [reward >= SUCCESS_REWARD for reward in unstated] + self.successes

    @property
    def reward(self) -> float:
        """Mean reward of the scored rollouts; NaN if there are none."""
        return statistics.fmean(self.rewards or [math.nan])

    @property
    def reward_standard_error(self) -> float | None:
        """Standard error of `reward`, clustered by prompt; None with fewer than two prompts, or unknown ones."""
        mean, residuals = self.reward, dict.fromkeys(self.prompts, 0.0)
        if (n := len(residuals)) < 2 or len(self.prompts) < len(self.rewards):
            return None
        for prompt, reward in zip(self.prompts, self.rewards, strict=True):
            residuals[prompt] += reward - mean
        return math.sqrt(n / (n - 1)) * math.hypot(*residuals.values()) / len(self.rewards)

    @property
    def accuracy(self) -> float:
        """Share of successes among the scored rollouts; NaN if there are none."""
        return statistics.fmean(self.accepted or [math.nan])

    @property
    def standard_error(self) -> float:
        """Standard error of `accuracy`, clustered by prompt; NaN without samples. It is the binomial one if each
        prompt has one sample, and that of a single sample if there is only one prompt."""
        mean, counts = self.accuracy, self._counts()
        if len(counts) < 2:
            return math.sqrt(mean * (1 - mean) / max(self.num_prompts, 1))
        return math.hypot(*(successes - n * mean for n, successes in counts)) / len(self.rewards)

    @property
    def num_prompts(self) -> int:
        """Number of prompts with a verdict; that of samples if their prompts are not known."""
        return len(self._counts()) or len(self.rewards)

    @property
    def complete(self) -> bool:
        return is_complete(len(self.rewards), self.planned)

    @property
    def pass_at_k(self) -> dict[str, float]:
        """Maps k to pass@k; empty if the prompt of some reward is not known. With equally many scored samples of every
        prompt, pass@1 equals `accuracy`."""
        return pass_at_k(self._counts())

    @property
    def pass_at_k_errors(self) -> dict[str, float]:
        """Maps k to the standard error of pass@k."""
        return pass_at_k_errors(self._counts())

    def _counts(self) -> list[tuple[int, int]]:
        if len(self.prompts) < len(self.rewards):
            return []
        samples = Counter(self.prompts)
        successes = Counter(compress(self.prompts, self.accepted))
        return [(n, successes[prompt]) for prompt, n in samples.items()]

    def by_set(self) -> dict[str, EvalRound]:
        """Return the results of each held-out set by its name. There are none if there is only one set."""
        found: dict[str, EvalRound] = {}
        for prompt, reward, success in zip(self.prompts, self.rewards, self.accepted, strict=False):
            if name := set_of(prompt):
                part = found.setdefault(name, EvalRound(self.step, self.version, 0, 0, []))
                part.add(prompt, reward, success=success)
        return found


class Evaluation:
    """Runs evaluation rounds one after another. Their rollout ids are negative, so they differ from those of
    training."""

    def __init__(
        self, prompts: list[PromptId], account: TokenAccount, max_attempts: int, max_tokens: int = 1 << 62
    ) -> None:
        self.prompts = prompts
        self._account = account
        self._max_attempts, self._max_tokens = max_attempts, max_tokens
        self.ledger = Ledger(stride=-1)
        self._rounds: deque[EvalRound] = deque()
        self._retry: deque[WorkItem] = deque()

    def schedule(self, step: int, version: int, samples: int, greedy: int = 0) -> None:
        """Add a round with `samples` sampled and `greedy` greedy rollouts of every prompt."""
        queue, others = ([prompt for prompt in reversed(self.prompts) for _ in range(n)] for n in (samples, greedy))
        part = EvalRound(step, version, len(others), 0, others) if greedy else None
        self._rounds.append(EvalRound(step, version, len(queue), len(queue) + len(others), queue, greedy=part))

    def extend(self, finished: EvalRound, prompts: Sequence[PromptId]) -> None:
        """Continue a round that has just finished with these prompts, which `self.prompts` has gained."""
        before = len(self.prompts) - len(prompts)
        for part in filter(None, (finished, finished.greedy)):
            part.queue = [prompt for prompt in reversed(prompts) for _ in range(part.planned // before)]
            part.planned += len(part.queue)
            finished.left += len(part.queue)
        self._rounds.appendleft(finished)

    def abandon(self) -> list[int]:
        """Drop the unfinished rounds. Return the ids of their running rollouts, whose results will be ignored."""
        running = self.ledger.running()
        for item in running:
            self.ledger.finish(item.rollout_id, item.attempt, Expired(reason="its evaluation begins again"))
            self._account.add(Disposition.FAILED, 0)
        self._rounds.clear()
        self._retry.clear()
        return [item.rollout_id for item in running]

    def can_issue(self, version: int) -> bool:
        """Return False if `ask` would find no work for a producer with policy `version`."""
        current = self.current
        return current is not None and version >= current.version and bool(self._retry or current.next_part.queue)

    @property
    def current(self) -> EvalRound | None:
        return self._rounds[0] if self._rounds else None

    def ask(self, slots: int, version: int) -> list[WorkItem]:
        """Return up to `slots` work items of the current round for a producer with policy `version`."""
        current = self.current
        if current is None or not self.can_issue(version):
            return []
        items: list[WorkItem] = []
        while len(items) < slots and (self._retry or current.next_part.queue):
            if self._retry:
                items.append(self.ledger.reissue(self._retry.popleft()))
                continue
            part = current.next_part
            items.append(
                self.ledger.issue(
                    group=SAMPLED if part is current else GREEDY,
                    prompt=part.queue.pop(),
                    index=0,
                    step=current.step,
                    min_version=current.version,
                    reason=f"evaluation after {current.step} batches",
                )
            )
        return items

    def rest_of_group(self, item: WorkItem) -> list[WorkItem]:
        """Return the other samples of the prompt of `item`, which must be the last one that `ask` has returned."""
        retries = takewhile(lambda other: other.group == item.group, self._retry)
        waiting = [other.prompt for other in retries] if item.attempt else reversed(self._part_of(item).queue)
        return self.ask(len(list(takewhile(item.prompt.__eq__, waiting))), item.min_version)

    def tell(
        self, rollout_id: int, attempt: int, outcome: Outcome, *, truncated_last: bool = False
    ) -> tuple[Reception, EvalRound | None]:
        """Take the outcome of an attempt. Return how it was received, and the round if this outcome completes it."""
        receipt = self.ledger.finish(rollout_id, attempt, outcome)
        reception, item, tokens = receipt.reception, receipt.item, receipt.tokens
        if item is None:
            self._account.extend(Disposition.FAILED, tokens)
            return reception, None
        current = self.current
        assert current is not None, "rollouts of a round are issued and ended while the round is current"
        match outcome:
            case Scored(reward=reward):
                part = self._part_of(item)
                part.add(item.prompt, reward, success=outcome.accepted, stand_in=outcome.ranks_last(truncated_last))
                part.tokens.append(outcome.tokens)
                part.truncated += outcome.truncated and outcome.tokens >= self._max_tokens
                self._account.add(Disposition.EVALUATION, tokens)
            case Cancelled():
                self._account.add(Disposition.CANCELLED, tokens)
            case Failed() | Expired():
                self._account.add(Disposition.FAILED, tokens)
                if has_attempts_left(item, outcome, self._max_attempts):
                    self._retry.append(item)
                    return reception, None
            case _:
                self._account.add(Disposition.UNSCORABLE, tokens)
        current.left -= 1
        return reception, None if current.left else self._rounds.popleft()

    def _part_of(self, item: WorkItem) -> EvalRound:
        current = self._rounds[0]
        return current.greedy if current.greedy and item.group == GREEDY else current

    def state_dict(self) -> dict[str, Any]:
        return {
            "ledger": self.ledger.state_dict(),
            "rounds": msgspec.to_builtins(list(self._rounds)),
            "retry": msgspec.to_builtins(list(self._retry)),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.ledger.load_state_dict(state["ledger"])
        self._rounds = deque(msgspec.convert(state["rounds"], list[EvalRound]))
        self._retry = deque(msgspec.convert(state["retry"], list[WorkItem]))
