"""A stored run keeps the values that it ran with.

`stored/configs.json.xz` has what each commit made of a file with only `model.path` and `data.train`, without a recipe
and with `recommended`.
"""

import json
import lzma

import pytest

from gvm_stream.broker.resume.allowed_changes import read_config
from gvm_stream.config.dotted_keys import dotted, values_of
from gvm_stream.config.file import load_config, resolve_config, resolve_joining, values_for_all_hosts, written
from gvm_stream.config.resolve import KEPT
from gvm_stream.errors import ConfigError
from tests.support import ROOT

STORED = json.loads(lzma.decompress((ROOT / "tests" / "stored" / "configs.json.xz").read_bytes()))
RECIPES = {
    "569f97a": "recommended-1",
    "14a68be": "recommended-2",
    "079d087b": "recommended-3",
    "2370dab9": "recommended-4",
}
CHANGES = [{}, {"sampling.max_tokens": 17}, {"run.steps": 7}, {"learner.lr": 1e-5}, {"allocation.prompts_per_step": 8}]


@pytest.fixture(params=STORED)
def stored(request, tmp_path):
    """The values that the run in `tmp_path` has to keep."""
    commit, recipe = request.param.split()
    (tmp_path / "config.json").write_text(json.dumps(STORED[request.param]))
    values = dotted(STORED[request.param]) | {"run.dir": str(tmp_path), "verifier.judge.api_key_env": ""}
    plain = {"eval.greedy": False, "eval.fit_to_time": False, "learner.merge_mini_batches": False}
    return plain | values | {"run.recipe": RECIPES.get(commit, recipe) if recipe != "none" else ""}


def test_a_resume_changes_only_the_key_that_it_names_also_the_second_time(stored, tmp_path):
    assert values_of(read_config(tmp_path / "config.json")).items() >= (stored | {"run.dir": "runs/default"}).items()
    for _ in range(2):
        for change in CHANGES:
            assert values_of(load_config(tmp_path, change)).items() >= (stored | change).items()
        resolved = resolve_config(tmp_path)
        (tmp_path / "config.json").write_bytes(written(resolved.config))
        resolved.record(tmp_path)


@pytest.mark.parametrize("change", CHANGES)
def test_the_file_that_began_a_run_continues_it_with_the_same_method(stored, tmp_path, change):
    recipe = 'run.recipe = "recommended"' * bool(stored["run.recipe"])
    (file := tmp_path / "run.toml").write_text(f'model.path = "m"\ndata.train = "d"\nrun.dir = "{tmp_path}"\n{recipe}')
    method = {key: value for key, value in stored.items() if key.startswith((*KEPT, "run.recipe"))}
    assert values_for_all_hosts(resolve_joining(file, change).config).items() >= (method | change).items()


def test_the_file_of_a_newer_version_is_refused(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(STORED["2411fc60 none"] | {"format": 3}))
    for read in (load_config, read_config):
        with pytest.raises(ConfigError, match="has the format 3; expected 1 to 2, or a newer gvm-stream"):
            read(tmp_path / "config.json")
