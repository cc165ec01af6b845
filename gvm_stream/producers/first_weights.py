"""Waits for the learner's first weights, whose data type a producer takes if `model.dtype` is `auto`."""

from __future__ import annotations

import trio
from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.models.dtypes import DTYPES
from gvm_stream.stream.protocol.link import Link
from gvm_stream.stream.protocol.messages import Heartbeat, NewWeights, Stop, WeightsInfo, Welcome


async def first_weights(link: Link, leave: trio.Event) -> bool:
    """Wait until `link.welcome` has weights. Return False if the run ends or the producer is to leave before that."""

    async def unless_leaving() -> None:
        await leave.wait()
        nursery.cancel_scope.cancel()

    starting, link.heartbeat = link.heartbeat, lambda: Heartbeat(waiting_for="weights")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(unless_leaving)
        while not link.welcome.weights and not isinstance(message := await link.receive(), Stop):
            if isinstance(message, NewWeights | Welcome):
                link.welcome = replace(link.welcome, weights=message.weights)
        nursery.cancel_scope.cancel()
    link.heartbeat = starting
    return link.welcome.weights is not None


def with_learners_dtype(config: Config, weights: WeightsInfo | None) -> Config:
    """Return `config` with the type of these weights."""
    if weights and weights.canary and weights.canary.dtype in DTYPES:
        return replace(config, model=replace(config.model, dtype=weights.canary.dtype))
    return config
