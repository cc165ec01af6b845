"""The checksums of models and prompts follow their content, and no path."""

import json
import shutil

import pytest
from msgspec.structs import replace

from gvm_stream.broker.contents import model_checksums, prompt_checksums
from gvm_stream.broker.fingerprints.run import compare_with_run, fingerprints_of
from gvm_stream.config import Config, DataSection, ModelSection
from tests.support.scripted_peers import prompt_set


def config_of(path, **data):
    return Config(model=ModelSection(path=str(path)), data=DataSection(train="-", **data))


def changed(before, after):
    return {name for name in before | after if before.get(name) != after.get(name)}


@pytest.fixture
def model(tmp_path):
    (folder := tmp_path / "model").mkdir()
    for name in ("config.json", "tokenizer.json", "chat_template.jinja", "README.md"):
        (folder / name).write_text("{}")
    (folder / "model.safetensors").write_bytes(bytes(20 << 20))
    return folder


@pytest.mark.parametrize(
    ("file", "place", "names"),
    [("model.safetensors", 70_000, {"model"}), ("chat_template.jinja", 0, {"tokenizer"}), ("README.md", 0, set())],
)
def test_a_copy_of_a_model_differs_once_a_byte_of_it_does(model, tmp_path, file, place, names):
    copy = shutil.copytree(model, tmp_path / "copy")
    assert model_checksums(config_of(copy)) == model_checksums(config_of(model))
    with (copy / file).open("r+b") as content:
        content.seek(place)
        content.write(b"x")
    assert changed(model_checksums(config_of(model)), model_checksums(config_of(copy))) == names


def test_an_adapter_changes_with_its_base_model(model, tmp_path):
    (adapter := tmp_path / "adapter").mkdir()
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(model)}))
    before = model_checksums(config_of(adapter))
    (model / "model.safetensors").write_text("other")
    assert changed(before, model_checksums(config_of(adapter))) == {"model"}


def test_a_hub_name_stands_for_the_commit_that_it_had(monkeypatch, model, tmp_path):
    repository, commit = tmp_path / "hub" / "models--some--contents", "a" * 40
    shutil.copytree(model, repository / "snapshots" / commit, ignore=shutil.ignore_patterns("*.safetensors"))
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    assert model_checksums(config_of("some/contents"))["model"] == commit
    assert "model" not in model_checksums(config_of("some/unknown"))


def test_a_template_is_its_text(model, tmp_path):
    (file := tmp_path / "own.jinja").write_text("{{ messages }}")
    before = model_checksums(config_of(model, chat_template=str(file)))
    assert before == model_checksums(config_of(model, chat_template="{{ messages }}"))
    file.write_text("{{ messages }}!")
    assert changed(before, model_checksums(config_of(model, chat_template=str(file)))) == {"chat_template"}


def test_a_resumed_run_keeps_the_checksums_of_its_start(model, tmp_path):
    config = config_of(model)
    replace(fingerprints_of(config, tmp_path), models={"model": "first"}).save(tmp_path)
    assert compare_with_run(config, tmp_path).now.models == {"model": "first"}


def test_only_the_content_of_the_evaluated_rows_counts():
    prompts = replace(prompt_set(), sampled=False)
    *others, last = prompts.heldout

    def changes(heldout, evaluated=100):
        after = prompt_checksums(replace(prompts, heldout=tuple(heldout)), evaluated, "b")
        return changed(prompt_checksums(prompts, evaluated, "a"), after)

    assert changes([replace(last, id="heldout-999"), *others]) == set()
    assert changes([*others, replace(last, answer="other")]) == {"heldout_rows"}
    assert changes([*others, replace(last, tokens=b"1234")]) == {"heldout_tokens"}
    assert changes([*others, replace(last, answer="other")], len(others)) == set()
