"""Ends a learner whose model does not exist, and with it the run, before anything waits."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, GvmStreamError
from gvm_stream.models.files import require_model
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.membership import Membership
from gvm_stream.stream.protocol.messages import Goodbye
from gvm_stream.stream.protocol.shared_config import shared_config_of


def require_learners_model(config: Config, membership: Membership) -> None:
    """Raise ConfigError if `model.path` leads nowhere. An allocator that answers within `stream.silence_s` is told."""
    try:
        require_model(config.model.source)
    except ConfigError as error:
        with suppress(GvmStreamError):
            run_process(partial(_tell_allocator, config, membership, str(error)))
        raise


async def _tell_allocator(config: Config, membership: Membership, reason: str) -> None:
    async with open_link(
        config.stream,
        role="learner",
        name="learner",
        shared_config=shared_config_of(config),
        timeout_s=config.stream.silence_s,
        membership=membership,
    ) as link:
        await link.send(Goodbye(reason=reason, failed=True))
