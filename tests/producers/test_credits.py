from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.config.file import parse_config
from gvm_stream.producers.credits import Credits
from gvm_stream.producers.engines.base import EngineLoad


def load(running: int, preemptions: int, cache_used: float = 0.5) -> EngineLoad:
    return EngineLoad(running=running, waiting=0, cache_used=cache_used, preemptions=preemptions)


def test_a_calm_engine_is_asked_to_fill_its_slots_and_an_eighth_more() -> None:
    credits = Credits(256)
    assert credits.orders == 256 + 32
    assert not credits.look(load(256, 0))


def test_what_was_put_back_takes_the_orders_down_to_what_runs_and_calm_brings_them_back() -> None:
    credits = Credits(64)
    assert credits.look(load(running=20, preemptions=5))
    assert credits.orders == 20 + 3
    found = []
    while credits.look(load(running=20, preemptions=5)):
        found.append(credits.orders)
    assert found == [27, 32, 36, 41, 45, 50, 54, 59, 63, 68, 72]


def test_a_filling_cache_limits_the_orders_before_any_preemption_and_they_come_back_slowly() -> None:
    credits = Credits(256)
    credits.look(load(72, 0, cache_used=0.9))
    assert 72 < (limited := credits.orders) <= 80
    credits.look(load(72, 0, cache_used=0.6))
    assert credits.orders == limited + 1


@pytest.mark.parametrize("running", [33, 47, 60])
def test_a_cache_with_a_row_for_every_slot_limits_nothing(running: int) -> None:
    assert not Credits(60).look(load(running, 0, cache_used=running / 60))


@given(st.integers(1, 300), st.lists(st.tuples(st.integers(0, 300), st.integers(0, 3)), max_size=30))
def test_there_is_always_at_least_one_order_and_never_more_than_the_slots_allow(
    slots: int, looks: list[tuple[int, int]]
) -> None:
    credits, preemptions = Credits(slots), 0
    most = credits.orders
    for running, more in looks:
        before, preemptions = credits.orders, preemptions + more
        changed = credits.look(load(running, preemptions))
        assert 1 < credits.orders <= most
        assert changed == (credits.orders != before) or slots < 8
        assert credits.orders <= before or more == 0


@pytest.mark.parametrize(
    ("environment", "more"), [({}, 8), ({"agent": "a:b"}, 512), ({"tools": ["a:b"], "max_in_flight": 700}, 700)]
)
def test_more_episodes_may_wait_than_the_engine_has_slots(environment, more) -> None:
    keys = {"model": {"path": "m"}, "data": {"train": "rows"}, "producer": {"slots": 8}, "environment": environment}
    credits = Credits.of(parse_config(keys, "a.toml"))
    assert credits.follow(1000, 0)
    assert credits.orders == 9 + more
