"""Where float16 is chosen, and where it is refused."""

import json

import pytest

from gvm_stream.commands.eval import evaluate
from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.methods import float16_suits
from gvm_stream.models.dtypes import OVERFLOWING
from tests.support.rules import check_models

GEMMA = {"model_type": "gemma3", "text_config": {"model_type": "gemma3_text"}}
QWEN = {"model_type": "qwen2"}


def config_with(folder, settings, overrides):
    (folder / "model").mkdir()
    (folder / "model" / "config.json").write_text(json.dumps(settings))
    (folder / "run.toml").write_text('model.path = "model"\ndata.train = "-"\ndata.format = "raw"\n')
    return load_config(folder / "run.toml", overrides)


@pytest.mark.parametrize(
    ("capabilities", "settings", "dtype"),
    [
        ([7.5], QWEN, "float16"),
        ([8.6, 7.5], QWEN, "float16"),
        ([7.5], GEMMA, "float32"),
        ([7.5], {"model_type": "qwen3_next", "linear_key_head_dim": 128}, "float32"),
        ([6.1], QWEN, "float32"),
        ([8.0], GEMMA, "bfloat16"),
    ],
)
def test_auto_follows_the_oldest_card_and_the_model(tmp_path, monkeypatch, capabilities, settings, dtype):
    gpus = [Gpu(str(number), "card", 16 << 30, capability) for number, capability in enumerate(capabilities)]
    monkeypatch.setattr("gvm_stream.common.gpu_info.visible_gpus", lambda: gpus)
    config = config_with(tmp_path, settings, {"learner.device": "cuda"})
    assert config.model.dtype == dtype
    assert "model.dtype" in config.by_host


def test_a_model_that_overflows_is_refused_before_a_run_and_an_evaluation(tmp_path):
    config = config_with(tmp_path, GEMMA, {"model.dtype": "float16"})
    assert not float16_suits(config)
    sentence = 'model.path = .*: models of the type gemma3_text overflow in it; expected "float32" or "bfloat16"'
    with pytest.raises(ConfigError, match=sentence):
        check_models(config)
    with pytest.raises(ConfigError, match=sentence):
        evaluate(config, None, as_json=False)


def test_so_is_a_teacher(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(GEMMA))
    keys = {"model.dtype": "float16", "learner.loss": "distill", "learner.teacher": str(tmp_path)}
    config = config_with(tmp_path, QWEN, keys)
    assert not float16_suits(config)
    with pytest.raises(ConfigError, match=r"incompatible with learner\.teacher"):
        check_models(config)


@pytest.mark.vllm
def test_all_types_that_vllm_refuses_are_known():
    from vllm.config.model import _FLOAT16_NOT_SUPPORTED_MODELS

    assert [kind for kind in _FLOAT16_NOT_SUPPORTED_MODELS if not kind.startswith(OVERFLOWING)] == []
