"""How many cases a test tries: few in `make test` and `make test-rest`, all in `make test-long`."""

import os
from collections.abc import Container, Iterable
from typing import TypeVar

import pytest

T = TypeVar("T")
LONG = bool(os.environ.get("GVM_STREAM_TEST_LONG"))


def effort(usual: T, long: T) -> T:
    return long if LONG else usual


def few(cases: Iterable[T], usual: Container[T]) -> list:
    """Return the cases as parameters of a test. Only `make test-long` tries those that are not `usual`."""
    return [pytest.param(case, marks=() if case in usual else pytest.mark.long) for case in cases]
