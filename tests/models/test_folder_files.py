"""The files beside the weights, for models that are published in unusual ways."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from gvm_stream.models.folder_files import CONFIG, GENERATION, description, fields, original_files, with_dtype
from tests.support.families import TOKENIZER


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return Path(shutil.copytree(TOKENIZER, tmp_path / "model"))


def test_without_a_generation_config_the_sampling_defaults_of_the_config_stay(model: Path) -> None:
    (model / GENERATION).unlink()
    settings = json.loads((model / CONFIG).read_text()) | {"eos_token_id": 0, "do_sample": True, "top_p": 0.5}
    (model / CONFIG).write_text(json.dumps(settings))
    found = fields(description(str(model)), GENERATION)
    assert (found["eos_token_id"], found["do_sample"], found["top_p"]) == ([0, 3], True, 0.5)


def test_the_tokenizer_of_an_adapter_is_not_mixed_with_that_of_its_base(model: Path, tmp_path: Path) -> None:
    (adapter := tmp_path / "adapter").mkdir()
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(model)}))
    assert original_files(str(adapter)) == original_files(str(model))
    (adapter / "tokenizer_config.json").write_text('{"chat_template": "{{ messages }}"}')
    assert original_files(str(adapter)).keys() == {CONFIG, GENERATION, "tokenizer_config.json"}


def test_the_dtype_is_changed_in_every_part_and_under_the_name_that_it_has() -> None:
    before = b'{"torch_dtype": "bfloat16", "text_config": {"dtype":"float16", "mamba_ssm_dtype": "float16"}}'
    after = b'{"torch_dtype": "float32", "text_config": {"dtype":"float32", "mamba_ssm_dtype": "float16"}}'
    assert with_dtype({CONFIG: before}, "float32") == {CONFIG: after}
