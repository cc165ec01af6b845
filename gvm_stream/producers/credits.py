"""The number of work items that a producer asks for, which depends on how many its engine can keep running."""

from __future__ import annotations

import math

from gvm_stream.config import Config
from gvm_stream.producers.engines.base import EngineLoad

GROWTH = 1 / 16
"""Share of the configured slots that is added at every heartbeat at which there was no new preemption."""
SLOW_FROM, CACHE_FILL = 0.5, 0.85
"""Share of the cache from which only one slot is added, since rollouts that begin together outgrow it together; and the
share that the slots may fill, before the prefetched work."""
PREFETCH_SHARE = 0.125
"""Number of work items requested beyond the engine's slots, as a share of the slots. With them a free slot is filled at
once, instead of after a verdict and a round trip to the allocator."""
MAX_WAITING = 512
"""Default number of episodes that may wait for their agent or tools."""


class Credits:
    """The number of slots to use, by additive increase up to what the key-value cache holds at the present lengths.
    Further requests would wait in this engine while another has room. The number falls to that of the running requests
    when the engine has preempted some, which it must compute twice."""

    def __init__(self, slots: int, max_outside: int = 0) -> None:
        self._max_outside = max(slots, max_outside)
        self._peak = 0
        """Largest number of rollouts outside the engine since the last `look`."""
        self._max_slots, self._slots, self._preemptions, self._outside = slots, slots, 0, 0

    @classmethod
    def of(cls, config: Config) -> Credits:
        environment = config.environment
        waiting = environment.max_in_flight or MAX_WAITING * (not environment.id)
        return cls(config.producer.slots, waiting if environment.multi_turn else 0)

    @property
    def orders(self) -> int:
        """Number of work items that the producer should have in flight at once."""
        return self._slots + math.ceil(self._slots * PREFETCH_SHARE) + self._outside

    def look(self, load: EngineLoad, outside: int = 0, judged: int = 0) -> bool:
        """Take the engine's load into account and return whether `orders` has changed. `outside` is the number of
        rollouts that use no slot of the engine now, because they wait for their environment or their group, and
        `judged` the number of those that a service works on."""
        before = self.orders
        self.follow(outside, judged)
        self._outside, self._peak = self._peak, 0
        if load.preemptions > self._preemptions:
            self._slots = max(1, min(self._slots, load.running))
        elif load.cache_used > SLOW_FROM and (room := load.running / load.cache_used) < self._max_slots - 0.5:
            self._slots = max(1, min(self._slots + 1, round(CACHE_FILL * room)))
        else:
            self._slots = min(self._max_slots, self._slots + math.ceil(self._max_slots * GROWTH))
        self._preemptions = load.preemptions
        return self.orders != before

    def follow(self, outside: int, judged: int) -> bool:
        """Like `look`, for the rollouts outside the engine alone. It never lowers `orders`."""
        self._peak = max(self._peak, min(outside, self._max_outside) + judged)
        before, self._outside = self._outside, max(self._outside, self._peak)
        return self._outside != before
