"""The small stand-in for a model has its architecture and every kind of its layers."""

import json

import pytest
import torch
import transformers

from gvm_stream.models.loading import load_base, skeleton
from gvm_stream.models.small_copy import save_small_model
from tests.support.effort import few
from tests.support.families import FAMILIES, TOKENIZER


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("family", few(["Qwen2", "Gemma-3", "Qwen3-Next"], ["Gemma-3"]))
def test_a_model_of_billions_becomes_one_of_millions_without_its_weights(family, tmp_path):
    kind = getattr(transformers, FAMILIES[family].architecture)
    large = kind.config_class(architectures=[kind.__name__])  # the defaults are those of a published model
    large.save_pretrained(tmp_path / "large")
    transformers.AutoTokenizer.from_pretrained(TOKENIZER).save_pretrained(tmp_path / "large")
    save_small_model(str(tmp_path / "large"), tmp_path / "small")
    model, missing = load_base(str(tmp_path / "small"), torch.float32)
    assert (type(model), missing) == (kind, set())
    assert model.num_parameters() < 3e8 < 1e9 < skeleton(large).num_parameters()
    kinds = [set(getattr(one.get_text_config(), "layer_types", ())) for one in (large, model.config)]
    assert kinds[0] == kinds[1]
    assert model(input_ids=torch.arange(10, 18)[None]).logits.isfinite().all()
    assert json.loads((tmp_path / "small" / "tokenizer.json").read_text())["model"]
