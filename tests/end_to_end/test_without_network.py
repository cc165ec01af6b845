"""Whole runs beside a hub that accepts connections and says nothing."""

from __future__ import annotations

import pytest

from tests.support import ROOT
from tests.support.dead_hub import cache_model, cache_rows, dead_hub
from tests.support.stream_processes import CONFIG, overrides, report
from tests.support.user_process import python

pytestmark = [pytest.mark.stream, pytest.mark.timeout(300)]


@pytest.fixture
def variables(tmp_path):
    cache_model(tmp_path / "hub", "org/tiny")
    cache_rows(tmp_path / "hub", "org/sums")
    with dead_hub("silent") as address:
        places = {"HF_HOME": str(tmp_path), "HF_HUB_CACHE": str(tmp_path / "hub"), "PYTHONPATH": str(ROOT)}
        yield places | {"HF_ENDPOINT": address, "HF_HUB_OFFLINE": "0"}


@pytest.mark.essential
def test_train_uses_the_cache_and_leaves_the_script_online(tmp_path, variables):
    call = """import os, gvm_stream
gvm_stream.train("org/tiny", "org/sums", reward="math", steps=1, output_dir="run", prompts_per_step=4,
    max_tokens=12, config={"eval.prompts": 4, "metrics.port": 0})
assert os.environ["HF_HUB_OFFLINE"] == "0"
"""
    said = python(tmp_path, "-c", call, **variables)
    assert said.count("does not answer (silent for 5 s)") == 1
    assert report(tmp_path)["steps"] == 1


def test_a_model_that_is_not_cached_is_named_before_anything_begins(tmp_path, variables):
    given = overrides(tmp_path, model__path="org/other")
    said = python(tmp_path, "-m", "gvm_stream", "run", CONFIG, *given, status=1, **variables)
    warning, error = said.splitlines()
    assert f"the hub at {variables['HF_ENDPOINT']} does not answer" in warning
    assert "model.path = 'org/other' is no folder, and is not in the cache" in error
    assert not (tmp_path / "run").exists()
