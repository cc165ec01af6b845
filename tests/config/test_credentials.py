"""A configuration has no secret, and that of an earlier release shows none."""

import json

import pytest

from gvm_stream.broker.resume.allowed_changes import changes, read_config
from gvm_stream.common.user_code import with_secrets
from gvm_stream.config.credentials import shown
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import load_config, parse_config, resolve_config, written
from gvm_stream.config.judges import JudgeSection, api_key
from gvm_stream.errors import ConfigError
from gvm_stream.runner.run import check_run
from tests.support.made_up_secret import ROTATED, SECRET

BASE = {"model.path": "model", "data.train": "train.jsonl"}
JUDGE = {"verifier.kind": "judge", "verifier.judge.model": "m", "verifier.judge.rubric": "Right."}


def config(keys):
    return parse_config(nested(BASE | keys), "run.toml")


def stored(folder, keys, edits):
    """Write a run whose config.json has `edits`, as an earlier release may have written it."""
    (folder / "run.json").write_text(json.dumps(nested(BASE | keys)))
    resolved = resolve_config(folder / "run.json")
    resolved.record(folder)
    (folder / "config.json").write_bytes(written(resolved.config))
    for file in (folder / "config.json", folder / "origins.json"):
        values = json.loads(file.read_text())
        for key, value in edits.items():
            if file.name == "origins.json":
                values[key][1] = value
            else:
                section, table, name = key.split(".")
                values[section][table][name] = value
        if file.name == "config.json":
            del values["format"]
            del values["verifier"]["http"]["api_key_env"]
        file.write_text(json.dumps(values))


@pytest.mark.parametrize(
    ("key", "value", "advice"),
    [
        ("verifier.http.url", f"http://host/score?token={SECRET}", "verifier.http.api_key_env"),
        ("verifier.http.url", f"http://host/score?a=1&t={SECRET}", "verifier.http.api_key_env"),
        ("verifier.http.url", f"http://host/{ROTATED}/score", "verifier.http.api_key_env"),
        ("verifier.judge.url", f"https://{SECRET}@host/v1", "verifier.judge.api_key_env"),
        ("verifier.judge.options", {"extra_headers": {"x-api-key": SECRET}}, "verifier.judge.api_key_env"),
        ("verifier.reward_model.paths", {f"https://me:{SECRET}@host/model": 1.0}, "environment"),
        ("producer.servers", [f"http://me:{SECRET}@host:8000"], "VLLM_API_KEY"),
        ("producer.engine_options", {"hf_token": SECRET}, "environment"),
        ("learner.teacher", f"http://me:{SECRET}@host:8000", "VLLM_API_KEY"),
        ("data.train", f"https://host/train.jsonl?X-Amz-Signature={SECRET}", "HF_TOKEN"),
        ("data.system", f"Use the key {ROTATED}.", ""),
        ("model.path", f"https://me:{SECRET}@host/model", "HF_TOKEN"),
        ("environment.args", {"service": {"api_key": SECRET}}, "${env:NAME}"),
        ("verifier.function_kwargs", {"proxy": f"http://me:{SECRET}@host"}, "${env:NAME}"),
    ],
)
def test_a_secret_is_refused_without_being_quoted(key, value, advice, monkeypatch):
    monkeypatch.setenv("MY_KEY", ROTATED)
    with pytest.raises(ConfigError, match=rf"^{key}\S* in run.toml holds a key, token or password") as refused:
        config({key: value})
    assert advice in refused.value.args[0]
    assert "made-up" not in refused.value.args[0]


def test_options_and_urls_that_only_resemble_secrets_are_kept(monkeypatch):
    monkeypatch.setenv("JOB", "0123456789abcdef")
    options = {"answer_key": "final_answer_2", "stop_token": "###END###", "secret": "elephant", "shell": "${HOME}"}
    options |= {"api_key_var": "MY_API_KEY"}
    url = "http://host/score?task=arithmetic_with_carry&max_tokens=5"
    keys = {"verifier.function": "a:b", "verifier.function_kwargs": options, "verifier.http.url": url}
    found = config(keys | {"run.dir": "runs/0123456789abcdef"}).verifier
    assert (with_secrets(found.function_kwargs, "key"), found.http.url) == (options, url)


def test_options_of_own_code_name_the_variable_and_get_its_present_value(monkeypatch):
    monkeypatch.setenv("MY_KEY", SECRET)
    found = config({"verifier.function": "a:b", "verifier.function_kwargs": {"urls": [f"http://h/?key={SECRET}"]}})
    assert found.verifier.function_kwargs == {"urls": ["http://h/?key=${env:MY_KEY}"]}
    monkeypatch.setenv("MY_KEY", ROTATED)
    assert with_secrets(found.verifier.function_kwargs, "key") == {"urls": [f"http://h/?key={ROTATED}"]}
    monkeypatch.delenv("MY_KEY")
    with pytest.raises(ConfigError, match=r"^verifier.function_kwargs needs the environment variable MY_KEY, which"):
        check_run(found, None)


@pytest.mark.parametrize(
    ("url", "key"),
    [
        ("https://api.openai.com/v1", SECRET),
        ("https://eu.api.openai.com/v1", SECRET),
        ("http://api.openai.com/v1", ""),
        ("https://api.openai.com.example.org/v1", ""),
        ("https://example.org/api.openai.com/", ""),
        ("https://api.openai.com:8443/v1", ""),
    ],
)
def test_openais_key_is_for_openais_host_unless_it_is_named(url, key, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", SECRET)
    assert api_key(JudgeSection(url=url)) == key
    assert api_key(JudgeSection(url=url, api_key_env="OPENAI_API_KEY")) == SECRET


@pytest.mark.parametrize("named", ["", "OPENAI_API_KEY"])
def test_a_stored_run_names_openais_key_only_if_its_user_has(named, tmp_path):
    key = "verifier.judge.api_key_env"
    keys = JUDGE | {"verifier.judge.url": "http://host/v1"} | ({key: named} if named else {})
    stored(tmp_path, keys, {key: "OPENAI_API_KEY"})
    assert load_config(tmp_path).verifier.judge.api_key_env == named
    assert changes(read_config(tmp_path / "config.json"), load_config(tmp_path)) == {}


def test_a_stored_run_without_origins_names_no_key(tmp_path):
    stored(tmp_path, JUDGE | {"verifier.judge.url": "http://host/v1"}, {"verifier.judge.api_key_env": "OPENAI_API_KEY"})
    (tmp_path / "origins.json").unlink()
    assert load_config(tmp_path).verifier.judge.api_key_env == ""


def test_a_report_hides_the_token_of_a_stored_run_and_keeps_the_paths_of_its_data():
    keys = {"verifier.http.url": f"http://host/{ROTATED}?token={SECRET}", "data.train": "s3://b/a1b2c3d4e5f6a7b8/a.csv"}
    assert shown(keys, keys) == keys | {"verifier.http.url": "http://host/***?token=***"}


def test_a_stored_run_keeps_its_url_but_takes_no_other_token_and_passes_none_on(tmp_path):
    key, url = "verifier.http.url", f"http://host/score?token={SECRET}"
    stored(tmp_path, {"verifier.kind": "http", key: "http://host"}, {key: url})
    before = load_config(tmp_path, {key: url})
    assert before.verifier.http.url == url
    assert changes(before, load_config(tmp_path, {key: "http://host"})) == {
        key: f'{key} = "http://host" instead of "http://host/score?token=***"'
    }
    with pytest.raises(ConfigError, match="holds a key"):
        load_config(tmp_path, {key: f"http://host/score?token={ROTATED}"})
    with pytest.raises(ConfigError, match="of the new run holds a key"):
        check_run(before, None)
