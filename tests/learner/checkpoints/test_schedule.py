"""Whether the learner writes checkpoints from copies."""

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from gvm_stream.config.file import parse_config
from gvm_stream.learner.checkpoints.schedule import Checkpointing
from gvm_stream.learner.distributed.ranks import Ranks


@pytest.mark.parametrize(("device", "layers", "copies"), [("cpu", 1, True), ("cpu", 30, False), ("cuda", 30, True)])
def test_a_learner_on_a_cpu_makes_no_copies_that_would_raise_its_peak_much(tmp_path, device, layers, copies):
    with torch.device("meta"):
        model = LlamaForCausalLM(
            LlamaConfig(vocab_size=8, hidden_size=512, intermediate_size=1536, num_hidden_layers=layers)
        )
    model.config.save_pretrained(tmp_path)
    raw = {"model": {"path": str(tmp_path)}, "data": {"train": "-"}, "run": {"dir": str(tmp_path)}}
    config = parse_config(raw | {"learner": {"device": device}}, "test")
    assert Checkpointing(config, model, None, Feed(), Ranks(), [], limit_given=False).copies == copies


class Feed:
    def interrupt(self):
        pass
