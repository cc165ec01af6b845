"""Finds runs whose recent batches have hardly any verdicts.

Producers pause for an outage of the reward, so this is for what they cannot tell from the faults of single responses,
and for engines that fail on everything. It counts by batch, because timeouts arrive together, after the other verdicts.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from gvm_stream.allocator.types import Failed, Outcome, Scored, Unscorable
from gvm_stream.broker.history.problems import HOPELESS_SHARE, MIN_JUDGED
from gvm_stream.common.error_kinds import most_frequent

KEPT_BATCHES = 128


class MissingVerdicts:
    """Counts since the allocator was started, as the cause may have been removed before."""

    def __init__(self) -> None:
        self._reasons: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """Number of rollouts by batch and by the reason for a missing verdict, which is empty if they have one."""

    def see(self, step: int, outcome: Outcome, *, last_attempt: bool) -> None:
        if isinstance(outcome, Scored):
            self._reasons[step][""] += not outcome.truncated  # those may get their reward without the verifier
        elif isinstance(outcome, Unscorable):
            self._reasons[step][f"the verifier: {outcome.reason}"] += 1
        elif isinstance(outcome, Failed) and last_attempt:
            self._reasons[step][f"the engine or producer: {outcome.reason}"] += 1

    def committed(self, step: int) -> None:
        self._reasons.pop(step - KEPT_BATCHES, None)

    def problem(self, step: int, skipped: int = 0) -> str:
        """Return why nearly all of the last `MIN_JUDGED` rollouts up to batch `step` have no verdict, or an empty
        string. With `skipped`, return why most rollouts of so many batches before it have none."""
        reasons: Counter[str] = Counter()
        for earlier in range(step, step - min(skipped or KEPT_BATCHES, KEPT_BATCHES) - 1, -1):
            reasons.update(self._reasons.get(earlier, ()))
            if not skipped and reasons.total() >= MIN_JUDGED:
                break
        total = reasons.total()
        missing = total - reasons.pop("", 0)
        if missing <= total / 2 or (not skipped and (total < MIN_JUDGED or missing < HOPELESS_SHARE * total)):
            return ""
        return f"{missing} of the last {total} rollouts got no verdict, most because of {most_frequent(reasons)[0]}"
