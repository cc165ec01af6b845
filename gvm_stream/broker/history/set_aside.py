"""Sets aside the training rows that can never be scored, such as one whose gold answer makes the reward raise."""

from __future__ import annotations

import logging

import msgspec

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import Outcome, PromptId, Scored, Unscorable

log = logging.getLogger(__name__)

MIN_ROLLOUTS = 8
"""Number of rollouts in a row without a verdict from which a row that has never had a success is set aside."""


class UnscorableRows(msgspec.Struct):
    counts: dict[PromptId, tuple[int, str]] = {}
    """Number of a prompt's rollouts in a row without a verdict, and the last reason."""
    due: list[PromptId] = []
    """The prompts that have reached `MIN_ROLLOUTS` since the last batch."""
    set_aside: dict[PromptId, str] = {}
    """The reason of each row that was set aside and has had no verdict since."""

    def observe(self, prompt: PromptId, outcome: Outcome) -> None:
        if isinstance(outcome, Scored):
            self.counts.pop(prompt, None)
            self.set_aside.pop(prompt, None)
        elif isinstance(outcome, Unscorable):
            count = self.counts.get(prompt, (0, ""))[0] + 1
            self.counts[prompt] = count, outcome.reason
            if count >= MIN_ROLLOUTS and prompt not in self.due:
                self.due.append(prompt)

    def after_batch(self, allocator: OnlineAllocator, *, reward_works: bool, quiet: bool) -> None:
        """Quarantine the rows that are due, unless the batch has no verdict at all. They get another try later."""
        due, self.due = self.due, []
        for prompt in due if reward_works else ():
            if prompt in self.counts and not allocator.evidence(prompt)[0]:
                if not (self.set_aside or quiet):
                    log.warning("row %s cannot be scored, so it is set aside, as further such rows will be", prompt)
                self.set_aside[prompt] = self.counts[prompt][1]
                allocator.quarantine(prompt, temporary=True)
