"""report.json has the type that docs/report.md is made from."""

from __future__ import annotations

import json

import msgspec

from gvm_stream.stream.report.schema import RunReport, rows_by_reason
from tests.support import report_samples
from tests.support.scripted_peers import config, ready


def assert_matches(report: object) -> None:
    """Decoding checks the types and drops undeclared keys, so only a report without any comes back the same."""
    content = msgspec.json.encode(report)
    assert msgspec.json.decode(content, type=RunReport) == json.loads(content)


def test_the_report_of_a_run_has_all_declared_keys_and_no_others() -> None:
    stage, _, _ = ready(config(steps=2), p=4)
    assert_matches(stage.report())
    stage.play()
    assert_matches(stage.report())
    assert stage.report().keys() == RunReport.__annotations__.keys()
    assert_matches(report_samples.report())  # with gradient noise and a gain


def test_status_and_report_count_the_held_out_rows_that_are_not_evaluated() -> None:
    stage, _, _ = ready(config(steps=1), p=4)
    report = stage.broker.report(stage.now)
    assert rows_by_reason(report) == {"not_evaluated": 1}
    assert stage.broker.status(stage.now).left_out == (report["left_out"][0]["text"],)
