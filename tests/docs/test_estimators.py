"""docs/losses.md names what there is, and the gains of `opob` in benchmarks/README.md are right."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import get_args, get_type_hints

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.config import Aggregate
from gvm_stream.config.learner import KlEstimator
from gvm_stream.estimators.advantages import ADVANTAGES, Group, Measured, Opob, Rloo
from gvm_stream.estimators.demonstrations import DEMONSTRATIONS
from gvm_stream.estimators.losses import LOSSES, PolicyGradient
from gvm_stream.estimators.registry import Registry
from tests.support import ROOT

DOCS = (ROOT / "docs" / "losses.md").read_text()
BENCHMARKS = (ROOT / "benchmarks" / "README.md").read_text()
TABLES: list[tuple[str, Iterable[str]]] = [
    ("learner.advantage", ADVANTAGES.classes),
    ("learner.loss", LOSSES.classes),
    ("learner.demonstrations", DEMONSTRATIONS.classes),
    ("learner.aggregate", get_args(Aggregate)),
    ("learner.kl_estimator", get_args(KlEstimator)),
    ("weights", get_args(get_type_hints(PolicyGradient)["weights"])),
]


@pytest.mark.parametrize(("key", "names"), TABLES)
def test_a_table_has_a_row_for_every_name(key: str, names: Iterable[str]) -> None:
    (table,) = re.findall(rf"^\| `{re.escape(key)}` \|.*\n\|[-|]+\n((?:\|.*\n)+)", DOCS, re.MULTILINE)
    assert sorted(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == sorted(names)


@pytest.mark.parametrize("registry", [ADVANTAGES, LOSSES, DEMONSTRATIONS])
def test_sources_are_those_of_the_code(registry: Registry[msgspec.Struct]) -> None:
    for name, cls in registry.classes.items():
        row, *_ = re.findall(rf"^\| `{name}` \|.*", DOCS, re.MULTILINE)  # `none` is in two tables
        in_code = set(re.findall(r"\b\d{4}\.\d{5}\b", cls.__doc__ or ""))
        assert set(re.findall(r"\b\d{4}\.\d{5}\b", row)) >= in_code, name


@pytest.mark.parametrize(
    "row", re.findall(r"^\| (\d) \| (0\.\d) \| ([\d.]+) \| ([\d.]+) \| ([\d.]+) \|$", BENCHMARKS, re.MULTILINE)
)
def test_opob_gains_what_is_reported_where_grad_sq_norms_differ(row: tuple[str, ...]) -> None:
    ratio, p, *said = map(float, row)
    random = np.random.default_rng(0)
    for n, expected in zip((4, 8, 32), said, strict=True):
        moments = np.zeros(2)
        for _ in range(1000):
            rewards = (random.random(n) < p).astype(float)
            energies = np.where(rewards > 0, ratio, 1.0) * random.lognormal(0, 0.5, n)
            if np.ptp(rewards):
                group = Group(rewards, np.ones(n), np.zeros(n), n, (1.0, 1.0))
                weighted = Opob().of_measured(group, Measured([np.zeros(1)] * n, list(energies[:, None])))
                moments += Rloo().of_group(group) ** 2 @ energies, np.concatenate(weighted) ** 2 @ energies
        assert moments[1] / moments[0] == pytest.approx(expected, abs=0.05)


@pytest.mark.parametrize(("k", "advantages"), [(1, [0.67, -0.67]), (0.08, [1, -0.14])])
def test_the_advantages_of_a_success_and_a_failure_in_the_manual(k, advantages):
    coefficients = PriorBaseline(1, 1, 0, 1, k).coefficients([1, 0], [True, False], [0.5, 0.5])
    assert 2 * coefficients == pytest.approx(advantages, abs=0.005)
