"""Finds flaky prompts, whose verdicts cannot be trusted: the same response text gets two rewards, or too many rollouts
are unscorable. There is no input or output here.

Memory is bounded: the digests of the last `RESPONSES` texts are kept for each of `PROMPTS` prompts. Beyond that, the
prompt whose last verdict is oldest is forgotten: a healthy one, unless flaky ones take more than half of the places.
This takes about 42 MB if every place is taken by a digest of 8 bytes.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import msgspec

from gvm_stream.allocator.types import PromptId

RESPONSES = 64
PROMPTS = 4096
MIN_ROLLOUTS = 4
"""Least number of rollouts of a prompt from which its share of unscorable ones is judged."""


class FlakyPrompt(msgspec.Struct, frozen=True, kw_only=True):
    prompt: PromptId
    reason: str
    """Why the prompt is flaky, in words."""
    scored: int
    """Number of rollouts with a reward."""
    unscorable: int
    """Number of rollouts without a reward."""
    disagreements: int
    """Number of rewards that differ from the previous one for the same text."""


class FlakyPrompts:
    """Observes verdicts and reports flaky prompts. A prompt with at least four rollouts is flaky if at least the share
    `share` of them is unscorable.

    If one rollout is unscorable and another one with the same text has a reward, this is no disagreement, because an
    unscorable rollout says nothing about the response.
    """

    def __init__(self, share: float, *, prompts: int = PROMPTS, responses: int = RESPONSES) -> None:
        self._share = share
        self._max_prompts = prompts
        self._max_responses = responses
        self.reserves_places = True
        """Whether half of the places are kept for healthy prompts, so that new ones stay long enough to be judged."""
        self._healthy: OrderedDict[PromptId, _VerdictCounts] = OrderedDict()
        self._flaky: OrderedDict[PromptId, _VerdictCounts] = OrderedDict()

    def observe(self, prompt_id: PromptId, response_digest: int, reward: float | None) -> None:
        """Count one verdict. `reward` is None for an unscorable rollout."""
        record = self._healthy.pop(prompt_id, None) or self._flaky.pop(prompt_id, None) or _VerdictCounts()
        if reward is None:
            record.unscorable += 1
        else:
            record.scored += 1
            record.disagreements += record.rewards.pop(response_digest, reward) != reward
            record.rewards[response_digest] = reward  # moves it to the end
            if len(record.rewards) > self._max_responses:
                del record.rewards[next(iter(record.rewards))]
        self._store(prompt_id, record)
        if len(self._healthy) + len(self._flaky) > self._max_prompts:
            max_flaky = self._max_prompts // 2 if self.reserves_places else self._max_prompts
            (self._flaky if len(self._flaky) > max_flaky else self._healthy).popitem(last=False)

    def forget(self, prompt_id: PromptId) -> None:
        """Drop the verdicts of a prompt, if it has any, so that it is judged by later ones only."""
        self._healthy.pop(prompt_id, None)
        self._flaky.pop(prompt_id, None)

    def is_flaky(self, prompt_id: PromptId) -> bool:
        return prompt_id in self._flaky

    def report(self) -> tuple[FlakyPrompt, ...]:
        """Return the flaky prompts, sorted by disagreements and then by unscorable rollouts, most first."""
        found = [
            FlakyPrompt(
                prompt=prompt,
                reason=self._reason(record),
                scored=record.scored,
                unscorable=record.unscorable,
                disagreements=record.disagreements,
            )
            for prompt, record in self._flaky.items()
        ]
        return tuple(sorted(found, key=lambda flaky: (-flaky.disagreements, -flaky.unscorable, flaky.prompt)))

    def state_dict(self) -> list[Any]:
        return [[prompt, msgspec.to_builtins(record)] for prompt, record in (self._healthy | self._flaky).items()]

    def load_state_dict(self, state: list[Any]) -> None:
        self._healthy, self._flaky = OrderedDict(), OrderedDict()
        for prompt, record in state:
            self._store(prompt, msgspec.convert(record, _VerdictCounts))

    def _store(self, prompt_id: PromptId, record: _VerdictCounts) -> None:
        (self._flaky if self._reason(record) else self._healthy)[prompt_id] = record

    def _reason(self, record: _VerdictCounts) -> str:
        if self._share and not (record.disagreements or record.unscorable):
            return ""
        reasons = []
        if record.disagreements:
            times = "once" if record.disagreements == 1 else f"{record.disagreements} times"
            reasons.append(f"the same response got a different reward {times}")
        rollouts = record.scored + record.unscorable
        if rollouts >= MIN_ROLLOUTS and record.unscorable / rollouts >= self._share:
            reasons.append(f"{record.unscorable} of {rollouts} rollouts are unscorable")
        return "; ".join(reasons)


class _VerdictCounts(msgspec.Struct, array_like=True):
    scored: int = 0
    unscorable: int = 0
    disagreements: int = 0
    rewards: dict[int, float] = {}
    """Maps the digest of each response to its last reward, the newest last."""
