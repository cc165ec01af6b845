"""The cost of a run's tokens on a GPU. It is calculated from the rates of the forecast, and nothing here is measured.

The model is Qwen2.5-1.5B with LoRA in bfloat16, on one card of 24 GB that samples and trains in turn.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from transformers import AutoTokenizer

from benchmarks.common.sources import Row, as_chat
from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config
from gvm_stream.models.prefix_tree import sorted_by_prefix
from gvm_stream.runner.gpus.rates import EngineRates, LearnerRates
from gvm_stream.stream.sizing.memory_needs import Shape

QWEN = Shape(parameters=1_543_714_304, layers=28, hidden=1536, intermediate=8960, keys=512, vocabulary=151_936)
CARD = Gpu("0", "A10", 24 << 30, 8.6)
KEYS = {"model.path": "described", "data.train": "described", "model.dtype": "bfloat16", "learner.lora_rank": 16}
RUNNING, CONTEXT = 256, 400
"""Number of responses that are generated together, and the mean number of tokens that each token attends to."""


@cache
def rates() -> dict[str, float]:
    """Return the seconds of a token, by the name of its count in a result."""
    config = parse_config(nested(KEYS | {"producer.engine": "vllm"}), "the described run")
    engine, learner = EngineRates.of(config, QWEN, CARD), LearnerRates.of(config, QWEN, CARD)
    return {
        "tokens": engine.step / RUNNING + engine.generated_token + CONTEXT * engine.cached_token,
        "prompt_tokens": engine.prefilled_token,
        "trained_tokens": learner.token + 2 * CONTEXT * learner.attention,
    }


def gpu_seconds(run: Mapping[str, Any]) -> float:
    return sum(rate * run[count] for count, rate in rates().items())


def own_prompt_tokens(model: Path, rows: Sequence[Row]) -> float:
    """Return the mean length of the prompts, without the prefix that all share."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    texts = [
        tokenizer.apply_chat_template(as_chat(row), tokenize=False, add_generation_prompt=True)
        if tokenizer.chat_template
        else row["prompt"]
        for row in rows[:500]
    ]
    prompts = tokenizer(texts).input_ids
    return fmean(map(len, prompts)) - min(sorted_by_prefix([*map(np.array, prompts)])[1][1:])
