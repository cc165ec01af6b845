"""Divides the tests between `make test` and `make test-rest`, by the CPU times in tests/cpu_seconds.json.

`make test` has every test that is marked `essential`, every new one, and of each other function the first cases that
fit into `BUDGET_S`. A test with a slow shared fixture that no essential one needs is left to `make test-rest`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import pytest

from tests.support.cpu_times import file_of, function_of

BUDGET_S = 0.7
FIXTURE_BUDGET_S = 2.0


def rest(items: Sequence[pytest.Item], seconds: Mapping[str, float]) -> Iterator[pytest.Item]:
    """Yield the tests that `make test` leaves out."""

    def slow_fixtures(item: pytest.Item) -> set[str]:
        names = (f"{file_of(item.nodeid)}::{name}" for name in item.fixturenames)
        return {name for name in names if seconds.get(name, 0) > FIXTURE_BUDGET_S}

    usual = [item for item in items if not item.get_closest_marker("long")]
    made = set().union(*(slow_fixtures(item) for item in usual if item.get_closest_marker("essential")))
    cases = defaultdict(list)
    for item in usual:
        cases[function_of(item.nodeid)].append(item)
    for function, own in cases.items():
        for number, item in enumerate(own, 1):
            fits = number * seconds.get(function, 0) / len(own) <= BUDGET_S and slow_fixtures(item) <= made
            if not (fits or item.get_closest_marker("essential")):
                yield item
