"""What `gvm-stream eval` says of its decoding, of truncated responses, and of the rows that it leaves out."""

from __future__ import annotations

from pathlib import Path

import pytest

from gvm_stream.commands.eval import evaluate
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic.toml"


@pytest.mark.usefixtures("quick_start")
@pytest.mark.parametrize(("max_tokens", "warned"), [(3, True), (80, False)])
def test_nearly_only_cut_responses_are_a_warning(
    max_tokens: int, warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = ["eval.prompts=8", "eval.samples=1", f"sampling.max_tokens={max_tokens}"]
    evaluate(load_config(EXAMPLE, keys), None, as_json=True)
    warning = capsys.readouterr().err
    assert ("8 of 8 responses were truncated at sampling.max_tokens = 3" in warning) == warned
    assert ("its end token ('<|end|>')" in warning) == warned


@pytest.mark.essential
@pytest.mark.usefixtures("quick_start")
def test_a_stored_run_is_evaluated_on_its_own_rows_and_the_rest_is_counted(tmp_path: Path) -> None:
    config = load_config(EXAMPLE, ["eval.prompts=2", "eval.samples=1", "sampling.max_tokens=3"])
    assert "a fixed random sample of 2 of 400" in evaluate(config, None, as_json=False, source=tmp_path)
    save_prompt_set(PromptSet(train=(), heldout=(), bad_rows=(), end_tokens=()), tmp_path / "prompts.msgpack")
    assert "the first 2 of 400" in evaluate(config, None, as_json=False, source=tmp_path)


@pytest.mark.usefixtures("quick_start")
@pytest.mark.parametrize(("temperature", "said"), [(0, ", greedy"), (0.5, ", sampled at eval.temperature = 0.5")])
def test_the_result_says_how_the_responses_were_decoded(temperature: float, said: str) -> None:
    keys = ["eval.prompts=2", "eval.samples=1", "sampling.max_tokens=3", f"eval.temperature={temperature}"]
    assert evaluate(load_config(EXAMPLE, keys), None, as_json=False).splitlines()[0].endswith(said)
