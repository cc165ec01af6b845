"""The example with images."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.stream_processes import free_address, report, started


def test_only_the_picture_tells_the_answer_and_no_heldout_one_is_trained_on() -> None:
    files = (ROOT / "examples" / "dots" / f"{name}.jsonl" for name in ("train", "heldout"))
    train, heldout = ([json.loads(line) for line in file.read_text().splitlines()] for file in files)
    assert len({row["prompt"] for row in train + heldout}) == 1
    assert Counter(row["answer"] for row in heldout) == dict.fromkeys("123456", 40)
    assert not {row["image"] for row in train} & {row["image"] for row in heldout}


@pytest.mark.slow
@pytest.mark.stream
@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ["transformers", pytest.param("vllm", marks=pytest.mark.vllm)])
def test_the_example_learns_to_count(tmp_path: Path, engine: str) -> None:
    places = [f"--run.dir={tmp_path / 'run'}", f"--stream.address={free_address()}", "--metrics.port=0"]
    given, output = [*places, f"--producer.engine={engine}"], tmp_path / "out.txt"
    with started(["run", "--example", "images", "--plain", *given], output) as supervisor:
        assert supervisor.wait(550) == 0, output.read_text()
    content = report(tmp_path)
    assert content["heldout_before"] < 0.55
    assert content["heldout_after"] > 0.85
