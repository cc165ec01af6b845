import pytest
import torch
from safetensors.torch import save

from gvm_stream.config import LearnerSection
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.lora import add_adapter
from gvm_stream.learner.model import load_model
from gvm_stream.models import adapters
from gvm_stream.models.stochastic_rounding import rounded
from gvm_stream.stream.weights import tensor_file
from gvm_stream.stream.weights.causal_lm import checkpoint_names
from tests.support.families import FAMILIES, save_family
from tests.support.plain import plain_settings


@pytest.mark.parametrize("family", FAMILIES)
def test_a_file_written_in_pieces_is_that_of_safetensors(family, tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_file, "PIECE_BYTES", 5000)
    model = load_model(str(save_family(family, tmp_path / "model")), "float32", "cpu")
    tensor_file.TensorStream.of(model, model, torch.bfloat16).write(tmp_path / "file")
    expected = save(checkpoint_names(model, weights_of(model, "bfloat16")), {"format": "pt"})
    assert (tmp_path / "file").read_bytes() == expected
    (tmp_path / "file").write_bytes(b"?" * len(expected))
    with (tmp_path / "file").open("r+b") as file:
        tensor_file.TensorStream.of(model, model, torch.bfloat16).fill(file.fileno(), first=True)
    assert (tmp_path / "file").read_bytes() == expected


def test_an_adapter_merged_in_blocks_has_the_bits_of_pefts_product(tmp_path, monkeypatch):
    monkeypatch.setattr(adapters, "MERGE_BLOCK", 7)
    model = load_model(str(save_family("Llama", tmp_path)), "bfloat16", "cpu")
    add_adapter(model, plain_settings(LearnerSection, lora_rank=3), None)
    layer = model.model.layers[0].mlp.up_proj
    torch.nn.init.normal_(layer.lora_B["default"].weight, generator=torch.Generator().manual_seed(0))
    found = dict(adapters.iter_weights(model, torch.bfloat16, reproducible=True))["model.layers.0.mlp.up_proj.weight"]
    assert torch.equal(
        found, rounded(layer.double().get_delta_weight("default").float() + layer.weight.float(), torch.bfloat16)
    )
