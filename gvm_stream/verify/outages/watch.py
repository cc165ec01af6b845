"""Distinguishes an outage of a reward from a failure on one response, and waits for its end.

After a failure, a control is scored. If that fails too, the reward is down: all work of its kind is held, and one task
repeats the control with back-off. Work that fails while controls pass goes on to `errors.py`.

Before the first success there is no control. A reward is then down if its server cannot be reached or refuses all
calls; or if it fails on several prompts, either with a server's error or in a run in which it has worked before.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count

import anyio

from gvm_stream.verify.outages.clock import WorkClock
from gvm_stream.verify.outages.controls import Attempt, Controls, failure_in
from gvm_stream.verify.parts.retry import backoff_s
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import Verdict, VerdictUnscorable

log = logging.getLogger(__name__)

FIRST_PAUSE_S = 0.25
NOTICE_S = 1.0
"""Seconds after which an outage is reported. A flaky reward fails a control now and then."""
MIN_PROMPTS = 3
DOUBT_S = 20.0
"""Without a control, failures on fewer than `MIN_PROMPTS` prompts are held for this many seconds."""
MAX_SETBACKS = 4
"""Number of outages or refusals after which work is taken for their cause, if no other work recovers between them."""


@dataclass
class _Reward:
    """State of one kind of reward."""

    controls: Controls = field(default_factory=Controls)
    probing: anyio.Lock = field(default_factory=anyio.Lock)
    held: list[Attempt | None] = field(default_factory=list)
    """The work that waits; None for what has its verdicts."""
    failed_prompts: set[str] = field(default_factory=set)
    probed_at: float = -math.inf
    """Start of the last probe that has let work continue."""
    down_since: float = math.inf
    down_until: float = -math.inf
    reason: str = ""
    recovered: int = 0
    """Number of successes after a failure."""
    answered: bool = False
    """True if failed work has passed as a probe, even without a reward that makes it a control."""

    def was_down(self, since: float) -> bool:
        return self.down_since < math.inf or self.down_until > since


class OutageWatch:
    def __init__(self, outage_s: float, stats: PoolStats) -> None:
        self._outage_s = outage_s
        self._rewards: defaultdict[str, _Reward] = defaultdict(_Reward)
        self._given_up = anyio.Event()
        self.clock = WorkClock(stats)
        self.has_worked = False
        """True if the run has had rewards before this process was started."""
        self.fatal = ""
        """Why the wait was given up, as a sentence. Held work then waits until it is cancelled."""

    @property
    def reason(self) -> str:
        """The last error of a reward that is down, or an empty string."""
        return self.fatal or next((one.reason for one in self._rewards.values() if one.reason and one.held), "")

    @property
    def held(self) -> int:
        return sum(len(one.held) for one in self._rewards.values())

    @property
    def waits(self) -> bool:
        """False if the user has switched off controls and waiting."""
        return bool(self._outage_s)

    def add_control(self, kind: str, attempt: Attempt, verdicts: list[Verdict]) -> None:
        """Take work that has been scored outside of `score` as a control."""
        self._rewards[kind].controls.add(attempt, verdicts)

    async def wait_until_up(self, kind: str) -> bool:
        """Wait until a control of the reward `kind` passes. Return False at once if none can be tried."""
        reward = self._rewards[kind]
        if not (self.waits and reward.controls):
            return False
        await self._hold(reward, None, anyio.current_time(), in_doubt=True)
        return True

    async def given_up(self) -> str:
        await self._given_up.wait()
        return self.fatal

    async def score(
        self, attempt: Attempt, *, kind: str, prompt: str, tries: int = 2, asks_reward: bool = True
    ) -> list[Verdict]:
        """Return the verdicts of `attempt` from a time at which the reward `kind` worked.

        They are unscorable after `tries` failures at such times. `asks_reward` is false for work that gets verdicts
        even from a broken reward, as truncated responses do.
        """
        reward, failures, setbacks = self._rewards[kind], 0, 0
        repeated = False
        while True:
            if reward.was_down(now := anyio.current_time()) and reward.controls:
                await self._hold(reward, None, now)
            began, recovered = anyio.current_time(), reward.recovered
            verdicts = await attempt(control=False)
            silence = reward.controls.new_silence(verdicts) if failures + 1 < tries else None
            failure = (failure_in(verdicts) or silence) if self.waits else None
            self.clock.read_pool(counts=not (failure or any(one.was_down(began) for one in self._rewards.values())))
            if not failure:
                if asks_reward:
                    reward.controls.add(attempt, verdicts)
                    reward.recovered += repeated
                if reward.was_down(began) or (reward.held and not asks_reward):
                    await self._hold(reward, None, began)
                if asks_reward or repeated or not reward.was_down(began):
                    return verdicts
            else:
                if not (reward.controls or failure.fault or self.has_worked or reward.was_down(began)):
                    return verdicts
                if len(reward.failed_prompts) < MIN_PROMPTS:
                    reward.failed_prompts.add(prompt)
                await self._hold(reward, attempt, began)
                if reward.was_down(began) or failure.fault in ("overloaded", "unavailable"):
                    setbacks += reward.recovered == recovered
                else:
                    failures += 1
                allowed = max(tries, 2) if failure.fault else tries  # a server may be back before the first control
                if failures >= allowed or setbacks >= MAX_SETBACKS or not (reward.controls or reward.answered):
                    return verdicts
            repeated = True

    async def _hold(self, reward: _Reward, failed: Attempt | None, began: float, *, in_doubt: bool = False) -> None:
        """Wait until the reward works. Failures and doubts share a probe that has started after them."""
        held_at = anyio.current_time()
        reward.held.append(failed)
        try:
            async with reward.probing:
                if reward.down_since < math.inf or ((failed or in_doubt) and reward.probed_at <= held_at):
                    await self._probe_until_up(reward)
        finally:
            reward.held.remove(failed)
        if reward.was_down(began):
            self.clock.exclude(began)

    async def _probe_until_up(self, reward: _Reward) -> None:
        first = anyio.current_time()
        with anyio.CancelScope() as patience:
            for turn in count():
                started = anyio.current_time()
                failure = await self._probe(reward, turn)
                self.clock.read_pool(counts=False)
                if not failure:
                    break
                if failure.fault == "account":
                    await self._give_up(f"the account behind the reward has no credit left: {failure.reason}")
                reward.down_since = min(reward.down_since, first)
                lasted = anyio.current_time() - reward.down_since
                if not _is_certain(reward, failure):
                    if lasted >= DOUBT_S:
                        break
                elif lasted >= NOTICE_S:
                    if not reward.reason:
                        log.warning("waiting up to %g s for the reward: %s", self._outage_s, failure.reason)
                    reward.reason, patience.deadline = failure.reason, reward.down_since + self._outage_s
                await anyio.sleep(backoff_s(FIRST_PAUSE_S, turn + 1))
        if patience.cancelled_caught:
            limit = f"verifier.outage_s = {self._outage_s:g} s"
            await self._give_up(f"the reward has not worked for {limit}: {reward.reason}")
        if reward.down_since < math.inf:
            reward.down_until = anyio.current_time()
        reward.probed_at, reward.down_since, reward.reason = started, math.inf, ""

    async def _probe(self, reward: _Reward, turn: int) -> VerdictUnscorable | None:
        """Return the failure of a control. Without any, the work that has failed takes turns."""
        if not reward.controls and (failed := [one for one in reward.held if one]):
            attempt = failed[turn % len(failed)]
            if failure := failure_in(verdicts := await attempt(control=True)):
                return failure
            reward.controls.add(attempt, verdicts)
            reward.answered = True
            return None
        return await reward.controls.check(turn)

    async def _give_up(self, reason: str) -> None:
        self.fatal = self.fatal or reason
        self._given_up.set()
        await anyio.sleep_forever()


def _is_certain(reward: _Reward, failure: VerdictUnscorable) -> bool:
    """Return whether the failure of a probe cannot be that of a few prompts."""
    of_server = failure.fault in ("unavailable", "overloaded")
    return bool(reward.controls or reward.reason) or of_server or len(reward.failed_prompts) >= MIN_PROMPTS
