"""The parts of a broker, put together. The status, the metrics and the report are read from them."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.costs.time_parts import TimeParts
from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.history.record import SUPERSEDED
from gvm_stream.broker.peers.learner_side import LearnerSide
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.peers.roster import Roster
from gvm_stream.broker.resume.added_prompts import keep_shares, known_prompts
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.broker.stopping.stalls import Stalls
from gvm_stream.broker.storage.spool import Saved
from gvm_stream.broker.wait_clock import WaitClock
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.tasks.data.prompt_store import left_out
from gvm_stream.tasks.data.prompts import PromptSet

log = logging.getLogger(__name__)


class BrokerParts:
    def __init__(
        self,
        config: Config,
        shared_config: dict[str, str],
        prompts: PromptSet,
        metrics: Metrics,
        *,
        run: str,
        now: float,
        saved: Saved | None,
        before: Config | None = None,
        reward_code: str = "",
        identity: m.RunIdentity | None = None,
        earlier_time: Mapping[str, float] | None = None,
    ) -> None:
        """Continue from `saved` if it holds anything. With None, no journal is kept. `before` is the configuration that
        the run had until now; None means the same. `reward_code` is that of `RunFingerprints`, and
        `earlier_time` that of `read_parts`.
        With an `identity`, processes of other runs are refused. Raise StreamError if `saved` does not fit this run."""
        self.config, self.run = config, run
        self.dispatcher = Dispatcher(config, prompts, metrics, durable=saved is not None)
        self.needs_snapshot = saved is not None and known_prompts(prompts, saved) is not prompts
        """True if prompts have been added. The first changes to store must then include a snapshot."""
        if saved is not None:
            self.dispatcher.restore(saved, prompts, before or config)
        if self.needs_snapshot or (before and before.data.train_sets != config.data.train_sets):
            keep_shares(self.dispatcher.state, prompts)
        self.dispatcher.read_reward_code(reward_code)
        if (step := self.dispatcher.state.record.superseded) >= 0:
            log.warning(SUPERSEDED.format(step))
        if problem := self.dispatcher.judge_groups(prompts.comparing):
            raise ConfigError(problem)
        self.prompts, self.left_out = prompts, left_out(prompts, config.eval.prompts)

        self.context = context = BrokerContext(config, self.dispatcher, metrics, now)
        self.ending = ending = Ending(context, now)
        self.producers = ProducerSide(context, ending, now)
        self.learner = LearnerSide(context, ending, self.producers)
        self.roster = Roster(
            context, ending, self.producers, self.learner, run=run, shared_config=shared_config, identity=identity
        )
        self.roster.await_owners(now)

        self.peers, self.outbox, self.replays = context.peers, context.outbox, self.learner.replays
        self.samples = self.dispatcher.samples
        self.refuse, self.seconds = context.refuse, context.seconds
        self.stop, self.fail, self.done = ending.stop, ending.fail, ending.done
        self.spool_bytes = self.spool_waiting = 0
        """Size of the spool in bytes and number of turns that wait to be written; `broker.storage.writer` sets both."""
        self.alive = m.Alive()
        """The next heartbeat for the peers."""
        self.stalls = Stalls(context.peers, context.crash_loops, config.stream)
        self.wait_clock, self.ticked_at = WaitClock(), now
        self.time = TimeParts(context, ending, self.producers, now, earlier_time or {})

    @property
    def stopping(self) -> m.Stop | None:
        return self.ending.message

    @property
    def failure(self) -> str:
        return self.ending.failure
