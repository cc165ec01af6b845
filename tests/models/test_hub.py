"""Models and data sets of a hub that does not answer."""

from __future__ import annotations

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import datasets
import pytest
from huggingface_hub import constants

from gvm_stream.errors import ConfigError, DataError, ModelError
from gvm_stream.models import hub
from gvm_stream.models.files import forget_hub_models, require_cached, require_model
from gvm_stream.models.loading import load_base
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.tasks.cached_datasets import cached_splits
from tests.support.dead_hub import cache_model, cache_rows, dead_hub


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """The cache of a hub that refuses connections."""
    monkeypatch.delenv(hub.OFFLINE, raising=False)
    monkeypatch.setattr(hub, "_silence", "")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(tmp_path / "datasets"))
    forget_hub_models()
    with dead_hub("refuses") as address, hub.asking_anew():
        monkeypatch.setattr(constants, "ENDPOINT", address)
        yield tmp_path / "hub"
    forget_hub_models()


@pytest.mark.parametrize("kind", ["refuses", "silent"])
def test_a_dead_hub_is_named_once_and_later_processes_are_offline(kind, monkeypatch, caplog):
    monkeypatch.setattr(hub, "TIMEOUT_S", 0.2)
    with dead_hub(kind) as address, hub.asking_anew():
        monkeypatch.setattr(constants, "ENDPOINT", address.replace("//", "//me:secret@"))
        assert hub.why_offline() == hub.why_offline() != ""
        assert (os.environ[hub.OFFLINE], datasets.config.HF_HUB_OFFLINE) == ("1", True)
    assert (caplog.text.count(f"the hub at {address} does not answer"), "secret" in caplog.text) == (1, False)
    assert not any([hub.OFFLINE in os.environ, constants.HF_HUB_OFFLINE, datasets.config.HF_HUB_OFFLINE])


@pytest.mark.parametrize(("status", "offline"), [(200, False), (404, False), (503, True)])
def test_every_status_is_an_answer_but_that_of_a_gateway_without_a_hub(status, offline, monkeypatch):
    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(status)
            self.end_headers()

    monkeypatch.setattr(hub, "TIMEOUT_S", 60)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        assert bool(hub.why_offline()) == offline


def test_the_hub_is_not_asked_for_what_is_local(tmp_path):
    hub.check_hub_for(str(tmp_path), "/no/such/folder", "", None, [{"prompt": "a"}])
    assert not hub.is_silent()


@pytest.mark.parametrize("load", [require_model, load_tokenizer, lambda name: load_base(name, "float32")])
def test_a_cached_model_is_used_and_another_is_one_sentence(load, cache):
    cache_model(cache, "org/tiny")
    load("org/tiny")
    with pytest.raises(ModelError, match=rf"'org/b' is no folder, .* {cache}, .* not answer .*`hf download org/b`"):
        load("org/b")


def test_missing_weights_are_named(cache):
    (cache_model(cache, "org/tiny") / "model.safetensors").unlink()
    require_cached("org/tiny")
    with pytest.raises(ModelError, match=r"the weights of model\.path = 'org/tiny' are not in the cache"):
        require_cached("org/tiny", weights=True)


def test_no_restart_helps_a_user_who_has_chosen_to_be_offline(monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match=r"HF_HUB_OFFLINE is set; .*`hf download org/b --revision v1`"):
        require_model("org/b@v1")


def test_a_downloaded_data_set_is_used_and_another_is_one_sentence(cache):
    cache_rows(cache, "org/sums")
    assert {name: len([*rows]) for name, rows in cached_splits("org/sums", "", "", "it").items()} == {
        "train": 100,
        "test": 8,
    }
    with pytest.raises(DataError, match=r"it is no file, .*`hf download org/b --repo-type dataset`"):
        cached_splits("org/b", "", "", "it")


def test_what_load_dataset_has_prepared_is_used_unless_a_revision_is_named(cache, tmp_path):
    datasets.load_dataset(str(cache_rows(tmp_path, "org/x").rename(tmp_path / "sums")))
    (tmp_path / "datasets" / "sums").rename(tmp_path / "datasets" / "org___sums")
    assert len(cached_splits("org/sums", "", "", "it")["test"]) == 8
    with pytest.raises(DataError, match="--revision v1"):
        cached_splits("org/sums", "", "v1", "it")
