"""Adapters as the learner publishes them, and what peft computes with them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch

from gvm_stream.config import LearnerSection
from gvm_stream.learner.lora import adapter_file, adapter_weights, add_adapter
from gvm_stream.models.loading import load_base
from tests.support.plain import plain_settings

RANK = 4


class Adapted:
    """The learner's model with a random adapter, which is in the file `path`."""

    def __init__(self, base: Path, path: Path, seed: int, *, dtype="float32", quantization="", **learner) -> None:
        self.path, (self.model, _) = path, load_base(str(base), getattr(torch, dtype), quantization=quantization)
        add_adapter(
            self.model, plain_settings(LearnerSection, **{"lora_rank": RANK, "lora_alpha": 6.0, **learner}), None
        )
        torch.manual_seed(seed)
        for name, factor in self.model.named_parameters():
            if ".lora_" in name:
                torch.nn.init.normal_(factor, std=0.1)
        path.write_bytes(adapter_file(self.model, adapter_weights(self.model)))

    @torch.no_grad()
    def logprobs(self, prompt: np.ndarray, response: np.ndarray) -> np.ndarray:
        tokens = torch.from_numpy(np.concatenate([prompt, response])).long()
        logits = self.model(tokens[None], use_cache=False).logits[0, len(prompt) - 1 : -1].float()
        return logits.log_softmax(-1).gather(1, tokens[len(prompt) :, None])[:, 0].numpy()
