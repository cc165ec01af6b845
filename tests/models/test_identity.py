"""Whether two processes have the same model is a matter of what is in its files, not of what the folder is called."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from transformers import AutoConfig, AutoTokenizer, GenerationConfig

from gvm_stream.broker.peers.joining import check_hello
from gvm_stream.config.file import load_config
from gvm_stream.errors import StreamError
from gvm_stream.models.identity import model_content
from gvm_stream.stream.protocol.link import identity_of
from gvm_stream.stream.protocol.messages import PROTOCOL, Hello
from gvm_stream.stream.protocol.shared_config import shared_config_of
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic.toml"
MODEL = EXAMPLE.parent / "arithmetic" / "model"


def values(model):
    return shared_config_of(load_config(EXAMPLE, [f"--model.path={model}"]))


def join(theirs, ours):
    hello = Hello(protocol=PROTOCOL, role="producer", name="p", epoch=1, agreed=theirs)
    check_hello(identity_of("producer", "p", 1), hello, ours)


@pytest.fixture
def copy(tmp_path):
    """The same model in a folder of the same name."""
    return Path(shutil.copytree(MODEL, tmp_path / "model"))


def change(path, **changes):
    path.write_bytes(msgspec.json.encode(msgspec.json.decode(path.read_bytes()) | changes))


def swap_two_tokens(folder):
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocab = tokenizer["model"]["vocab"]
    vocab["1"], vocab["2"] = vocab["2"], vocab["1"]
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))


@pytest.mark.parametrize(
    ("spoil", "what"),
    [
        (swap_two_tokens, "tokenizer"),
        (lambda folder: (folder / "chat_template.jinja").write_text("{{ messages }}"), "chat template"),
        (lambda folder: change(folder / "generation_config.json", eos_token_id=[3, 7]), "set of end tokens"),
        (lambda folder: change(folder / "config.json", hidden_size=128), "hidden_size"),
        (lambda folder: change(folder / "config.json", rope_parameters={"rope_theta": 5e5}), "rope_theta"),
    ],
)
def test_another_model_in_a_folder_of_the_same_name_is_refused_and_the_difference_named(copy, spoil, what):
    spoil(copy)
    with pytest.raises(StreamError, match=f"its model has another {what} than that of this run: .* instead of "):
        join(values(copy), values(MODEL))


def test_the_same_model_may_be_called_otherwise_and_be_saved_by_another_library(tmp_path):
    for kind in (AutoConfig, AutoTokenizer, GenerationConfig):
        kind.from_pretrained(MODEL).save_pretrained(tmp_path / "elsewhere")
    old = tmp_path / "elsewhere" / "config.json"
    change(old, transformers_version="4.0.0", rope_parameters=None, rope_theta=10000)
    join(values(tmp_path / "elsewhere"), values(MODEL))


def test_other_weights_are_no_reason_to_refuse_because_those_of_the_learner_replace_them(copy):
    (copy / "model.safetensors").unlink()
    assert model_content(str(copy)) == model_content(str(MODEL))


def test_a_process_that_does_not_say_what_is_in_its_model_is_judged_by_the_name_of_the_folder(copy):
    first_release = {key: text for key, text in values(copy).items() if not key.startswith("model: ")}
    join(first_release, values(MODEL))
    with pytest.raises(StreamError, match=r"model\.path = other, the allocator's has model"):
        join(first_release | {"model.path": "other"}, values(MODEL))


def test_an_allocator_without_the_model_compares_the_others_with_each_other(copy):
    ours = values("/not/here")
    join(values(MODEL), ours)
    join(values(MODEL), ours)
    swap_two_tokens(copy)
    with pytest.raises(StreamError, match="another tokenizer"):
        join(values(copy), ours)


def test_a_hub_model_is_the_same_as_its_copy_in_a_folder(tmp_path):
    """From the cache of the hub's library, without a network."""
    cached = tmp_path / "hub" / "models--somebody--tiny"
    shutil.copytree(MODEL, cached / "snapshots" / ("0" * 40))
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text("0" * 40)
    code = "import gvm_stream.models.identity as m, json; print(json.dumps(m.model_content('somebody/tiny')))"
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "HF_HUB_CACHE": str(tmp_path / "hub"), "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert json.loads(done.stdout) == model_content(str(MODEL))
