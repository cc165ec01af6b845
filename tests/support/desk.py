"""A dispatcher and its producers, without sockets."""

from __future__ import annotations

from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.storage.spool import Changes, MemorySpool
from gvm_stream.config import Config
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import fill, frames_of, rollout_ids_of
from gvm_stream.tasks.data.prompts import PromptSet
from tests.support.scripted_peers import prompt_set, rollout_of


class Desk:
    """A dispatcher with the spool that its changes go to."""

    def __init__(self, config: Config, *, durable: bool = True, prompts: PromptSet | None = None) -> None:
        self.metrics = Metrics("allocator")
        self.dispatcher = Dispatcher(config, prompts or prompt_set(), self.metrics, durable=durable)
        self.dispatcher.published(0, 0)
        self.state, self.spool = self.dispatcher.state, MemorySpool()

    def orders(self, *peers: Peer, now: float = 0.0) -> list[m.WorkOrder]:
        return [order for _, work in self.dispatcher.dispatch(peers, now) for order in work.orders]

    def training(self, peer: Peer) -> list[m.WorkOrder]:
        """Orders to train on, after the evaluation that comes first."""
        rest = []
        for order in self.orders(peer):
            if order.rollout_id < 0:
                self.tell(peer, rollout_of(order, reward=0.0))
            else:
                rest.append(order)
        return rest + self.orders(peer)

    def tell(self, peer: Peer, *rollouts: m.Rollout, stopping: bool = False) -> list[str]:
        return self.dispatcher.receive(peer, rollouts, 1.0, stopping=stopping)

    def commit(self) -> Changes:
        changes = self.dispatcher.take_changes() or Changes()
        self.spool.prepare([changes])
        return changes

    def batch(self, step: int = 0) -> m.Batch:
        """With payloads, as a learner gets it."""
        batch = self.dispatcher.batch(step)
        assert batch is not None
        payloads = self.spool.rollouts(step)
        return fill(batch, [*frames_of(payloads[work] for work in rollout_ids_of(batch))])

    def counted(self, name: str) -> float:
        return self.metrics.registry.get_sample_value(name) or 0.0


def producer(name: str = "p0", slots: int = 100, version: int = 0) -> Peer:
    return Peer(
        f"producer/{name}/1".encode(),
        "producer",
        name,
        1,
        last_seen_at=0.0,
        joined_at=0.0,
        slots=slots,
        version=version,
    )
