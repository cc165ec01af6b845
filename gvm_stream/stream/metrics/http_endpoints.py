"""HTTP endpoints of a process on one port: /metrics for Prometheus, /healthz and /readyz for probes.

Separate threads answer the requests, so that a process whose main loop hangs can still report it.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from socketserver import ThreadingMixIn
from threading import Thread
from typing import TYPE_CHECKING
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import CollectorRegistry, make_wsgi_app

from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.metrics.scrapers import Scrapers

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


class _Handler(WSGIRequestHandler):
    timeout = 10  # seconds, so that a client that connects and sends nothing does not keep its thread

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing, because probes come every few seconds."""


@contextmanager
def http_endpoints(host: str, port: int, registry: CollectorRegistry, health: Health) -> Iterator[int]:
    """Serve the endpoints while the block runs and yield the port. With `port` 0, a free port is chosen. Raise OSError
    if the server cannot listen on `host` and `port`. A successful block is followed by a last scrape."""
    family, _, _, _, (address, *_) = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]

    scrapers = Scrapers()

    class HttpServer(ThreadingMixIn, WSGIServer):
        address_family = family
        daemon_threads = True

    with make_server(str(address), port, _application(registry, health, scrapers), HttpServer, _Handler) as server:
        thread = Thread(target=server.serve_forever, name="http endpoints", daemon=True)
        thread.start()
        try:
            yield server.server_port
            scrapers.wait()
        finally:
            server.shutdown()
            thread.join()


def _application(registry: CollectorRegistry, health: Health, scrapers: Scrapers) -> WSGIApplication:
    metrics: WSGIApplication = make_wsgi_app(registry)
    states: dict[str, Callable[[], str]] = {"/healthz": health.hanging, "/readyz": health.absent}

    def scrape(environ: WSGIEnvironment, start_response: StartResponse) -> Iterator[bytes]:
        began = time.monotonic()
        yield from metrics(environ, start_response)
        scrapers.served(environ["REMOTE_ADDR"], began)

    def answer(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = environ["PATH_INFO"]
        if path == "/metrics":
            comes_again = "HTTP_X_PROMETHEUS_SCRAPE_TIMEOUT_SECONDS" in environ  # unlike curl or a browser
            return (scrape if comes_again else metrics)(environ, start_response)
        # Each answer needs a new list, because the server appends to it.
        text = [("Content-Type", "text/plain; charset=utf-8")]
        if path not in states:
            start_response("404 Not Found", text)
            return [b"there are /metrics, /healthz and /readyz\n"]
        problem = states[path]()
        start_response("503 Service Unavailable" if problem else "200 OK", text)
        return [f"{problem or 'ok'}\n".encode()]

    return answer
