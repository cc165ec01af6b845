"""`gvm-stream eval` with responses that do not end by themselves."""

from __future__ import annotations

import pytest

from gvm_stream.commands.eval import evaluate
from gvm_stream.config.file import load_config
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic.toml"


@pytest.mark.parametrize(("max_tokens", "warned"), [(3, True), (80, False)])
def test_nearly_only_cut_responses_are_a_warning(
    max_tokens: int, warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = ["eval.prompts=8", "eval.samples=1", f"sampling.max_tokens={max_tokens}"]
    evaluate(load_config(EXAMPLE, keys), None, as_json=True)
    warning = capsys.readouterr().err
    assert ("8 of 8 responses were cut off at sampling.max_tokens = 3" in warning) == warned
    assert ("its end token ('<|end|>')" in warning) == warned
