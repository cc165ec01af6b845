"""The sizes of TRL's arguments hold under a recipe, and stored runs keep theirs."""

import msgspec
import pytest
import trl

from gvm_stream.api.arguments import Arguments
from gvm_stream.api.calls import CALL, call_of, own_run
from gvm_stream.api.keys import translate
from gvm_stream.api.settings import new_config
from gvm_stream.api.staging import InputFiles
from gvm_stream.broker.resume.allowed_changes import SPOOL
from gvm_stream.config import step_budget
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config
from gvm_stream.config.recipes import RECIPES
from gvm_stream.errors import ConfigError
from tests.support import ROOT

MODEL = str(ROOT / "examples" / "arithmetic" / "model")
ROWS = [{"prompt": f"{a}+{b}=", "answer": str(a + b)} for a in range(30) for b in range(20)]
FIELDS = {"use_cpu": True, "bf16": False, "per_device_train_batch_size": 64, "max_completion_length": 32}
GROUP = "allocation.rollouts_per_prompt"


def translated(folder, args, recipe="recommended", *, resume=False, **keywords):
    return translate(Arguments(MODEL, ROWS, None, None, recipe, None, resume, None, args, None, keywords), folder)


@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.parametrize("kind", [trl.GRPOConfig, dict])
def test_eight_generations_are_kept_although_they_are_the_default_of_trl(tmp_path, kind, recipe):
    found = translated(tmp_path, kind(**FIELDS, num_generations=8), recipe)
    assert [found.keys[key] for key in (GROUP, "allocation.prompts_per_step", "run.steps")] == [8, 8, 225]
    assert "64 completions, in groups of 8" in " ".join(found.notes)


@pytest.mark.parametrize(
    ("keys", "group", "batch"),
    [
        ({}, 2, 64),
        ({"advantage": "rloo"}, 4, 64),
        ({"design": "sequential"}, 2, 64),
        ({"design": "sequential", "recipe": "recommended-4"}, 4, 64),
        ({"variance_target": 0.5}, 4, 63),
        ({"variance_target": 0.5, "num_generations": 8}, 8, 60),
        ({"variance_target": 0.5, "recipe": "single"}, 8, 60),
    ],
)
def test_the_batch_is_kept_whatever_becomes_of_the_groups(tmp_path, monkeypatch, keys, group, batch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    found = translated(tmp_path, FIELDS, engine="transformers", **keys)
    allocation = new_config(found.keys, InputFiles(tmp_path), []).allocation
    assert (allocation.rollouts_per_prompt, step_budget(allocation)) == (group, batch)
    assert f"{batch} completions" in " ".join(found.notes)


@pytest.mark.parametrize("keys", [{"rollouts_per_prompt": 2}, {"max_rollouts": 4}])
def test_own_keys_overrule_the_default_group_of_trl(tmp_path, keys):
    assert translated(tmp_path, trl.GRPOConfig(**FIELDS), **keys).keys["allocation.prompts_per_step"] == 64 / 2


@pytest.mark.parametrize("key", ["rollouts_per_prompt", "variance_target"])
@pytest.mark.parametrize("value", ["many", -1, float("inf"), float("nan")])
def test_a_wrong_size_is_refused_by_its_name(tmp_path, key, value):
    with pytest.raises(ConfigError, match=key):
        parse_config(nested(translated(tmp_path, FIELDS, **{key: value}).keys), "the call")


@pytest.mark.parametrize(("prompts", "max_skipped"), [(32, 20), (16, 40)])
def test_a_run_of_an_earlier_release_keeps_its_sizes(tmp_path, prompts, max_skipped):
    given, run = translated(tmp_path, trl.GRPOConfig(**FIELDS), resume=True), tmp_path / "run"
    stored = {key: value for key, value in given.keys.items() if key != GROUP}
    stored |= {"allocation.prompts_per_step": prompts, "learner.max_skipped": max_skipped}
    record = msgspec.structs.replace(call_of(stored, given.code, run), version=1)
    (run / CALL).parent.mkdir(parents=True)
    (run / CALL).write_bytes(msgspec.json.encode(record))
    (run / "config.json").write_bytes(msgspec.json.encode(parse_config(nested(stored), "the call")))
    (run / SPOOL).parent.mkdir()
    (run / SPOOL).touch()
    call, match = own_run(given, run)
    assert (given.keys, call.version, match.changed) == (stored, 1, [])
    assert f"keeps its own {GROUP}" in given.notes[-1]
