"""Weights under the names of the original's files, where transformers has others."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gvm_stream.models.loading import load_base
from gvm_stream.stream.weights.original_names import OriginalWeights
from tests.support.families import save_family


@pytest.mark.parametrize("family", ["Qwen3-MoE", "Gemma-3"])
def test_an_untrained_model_gives_the_tensors_of_its_shards_back(family: str, tmp_path: Path) -> None:
    whole = save_family(family, tmp_path / "whole")
    load_base(str(whole), "auto")[0].save_pretrained(tmp_path / "shards", max_shard_size="100KB")
    found = OriginalWeights(str(tmp_path / "shards")).replaced_by(load_base(str(whole), torch.float32)[0], None)
    torch.testing.assert_close(found, load_file(whole / "model.safetensors"), rtol=0, atol=0)


def test_another_model_has_no_place_among_the_tensors(tmp_path: Path) -> None:
    original = OriginalWeights(str(save_family("Llama", tmp_path / "original")))
    deeper = load_base(str(save_family("Llama", tmp_path / "deeper", num_hidden_layers=3)), "auto")[0]
    assert original.replaced_by(deeper, None) == {}
