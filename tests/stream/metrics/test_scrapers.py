from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from urllib.request import Request, urlopen

import pytest

from gvm_stream.config import MetricsSection
from gvm_stream.stream.metrics import Metrics, scrapers
from gvm_stream.stream.metrics.health import Health
from tests.support.ports import occupied

PROMETHEUS = {"X-Prometheus-Scrape-Timeout-Seconds": "10"}


@pytest.fixture
def serving(monkeypatch):
    monkeypatch.setattr(scrapers, "MAX_INTERVAL_S", 3600)
    with occupied(1) as port:
        yield Metrics("producer").serve(MetricsSection(port=port), Health(60))


def has_ended(port, headers=PROMETHEUS):
    with urlopen(Request(f"http://127.0.0.1:{port}/metrics", headers=headers), timeout=60) as answer:
        return b'gvm_process_ended{role="producer"} 1' in answer.read()


def test_a_process_stays_until_prometheus_has_seen_its_clean_end(serving):
    stack = ExitStack()
    port = stack.enter_context(serving)
    seen = [has_ended(port)]
    with ThreadPoolExecutor() as thread:
        ending = thread.submit(stack.close)
        with pytest.raises(TimeoutError):
            ending.result(0.7)
        with suppress(OSError):
            while not ending.done():
                seen.append(has_ended(port))
    assert (seen[0], seen[-1]) == (False, True)


def test_a_process_does_not_wait_for_other_readers(serving):
    with serving as port:
        assert not has_ended(port, {})


def test_a_process_that_fails_does_not_wait(serving):
    with suppress(KeyError), serving as port:
        assert not has_ended(port)
        raise KeyError


def test_a_prometheus_that_is_gone_is_given_up(serving, monkeypatch):
    monkeypatch.setattr(scrapers, "MAX_INTERVAL_S", 0.1)
    with serving as port:
        assert not has_ended(port)
