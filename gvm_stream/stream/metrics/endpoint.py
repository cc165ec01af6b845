"""Choice of the port on which a process serves its HTTP endpoints."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from prometheus_client import CollectorRegistry

from gvm_stream.config import MetricsSection
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.metrics.http_endpoints import http_endpoints

log = logging.getLogger(__name__)

PORTS_TRIED = 50
"""Number of ports, from `metrics.port` on, that a process tries before it logs a warning and serves nothing."""


@contextmanager
def serve(config: MetricsSection, registry: CollectorRegistry, health: Health) -> Iterator[int]:
    """Serve the endpoints on the first free port while the block runs. Yield the port, or 0 if nothing is served."""
    with ExitStack() as stack:
        yield _listen(config, registry, health, stack) if config.port else 0


def _listen(config: MetricsSection, registry: CollectorRegistry, health: Health, stack: ExitStack) -> int:
    for port in range(config.port, config.port + PORTS_TRIED):
        try:
            stack.enter_context(http_endpoints(config.host, port, registry, health))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                log.warning("no metrics: metrics.host = %r cannot be used: %s", config.host, error.strerror)
                return 0
        else:
            log.info("metrics on http://%s:%d/metrics", config.host, port)
            return port
    log.warning("no metrics: ports %d to %d are all in use", config.port, config.port + PORTS_TRIED - 1)
    return 0
