"""Do self-test and canary tell rounding from a fault? SmolLM2-135M-Instruct on real vLLM, in bfloat16.

For each seed the learner's weights are moved at random, published and checked by both. For the first seeds vLLM is
then made to sample wrongly, or given weights with one wrong tensor. `--size` instead times the self-test's forward pass
for random weights in the shape of Qwen2.5-7B, which takes 15 GB of disk.

    python -m benchmarks.faults.self_test --json [--seeds 30] [--faulty-seeds 5] [--size]
"""

from __future__ import annotations

from gvm_stream.producers.engines.vllm import environment

environment.prepare()

# ruff: noqa: E402
import json
import math
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import save_file
from transformers import Qwen2Config
from vllm import SamplingParams

from benchmarks.common.report import finish, machine, parser, say
from gvm_stream.commands.arguments import example_file
from gvm_stream.config.file import load_config
from gvm_stream.errors import ModelError
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.model import load_model
from gvm_stream.learner.publishing.publisher import canary_of, rounding_of
from gvm_stream.models.precision import fast_products
from gvm_stream.producers.engine_thread import difference_from
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.reference_logits import reference_logits
from gvm_stream.producers.self_test import PROMPT, RESPONSES, TEMPERATURES, TOKENS, self_test
from gvm_stream.producers.weight_updates import canary_tolerance
from gvm_stream.stream.weights.causal_lm import expected_shapes

SAMPLING: dict[str, Callable[[float], dict[str, float]]] = {
    "temperature ignored": lambda temperature: {"temperature": 1.0},
    "temperature 10 % too high": lambda temperature: {"temperature": 1.1 * temperature},
    "repetition penalty 1.05": lambda temperature: {"repetition_penalty": 1.05},
    "presence penalty 0.5": lambda temperature: {"presence_penalty": 0.5},
    "top-k 50": lambda temperature: {"top_k": 50},
    "top-p 0.9": lambda temperature: {"top_p": 0.9},
}


def wrongly(fault: str, **given: Any) -> SamplingParams:  # noqa: ANN401
    return SamplingParams(**(given | SAMPLING[fault](given["temperature"])))


def alarms(seeds: int, faulty_seeds: int, folder: Path) -> dict[str, Any]:
    config = load_config(example_file("smollm2_lora"))
    source = config.model.source
    engine, model = prepare_engine(config, "benchmark")[0](), load_model(source, "float32", "cpu")
    by_test, by_canary, differences = Counter[str](), Counter[str](), []

    def load(weights: dict[str, torch.Tensor]) -> Path:
        file = folder / f"{engine.version + 1}.safetensors"
        save_file(weights, file)
        engine.load_weights(file, engine.version + 1)
        return file

    def refuses(file: Path) -> bool:
        try:
            self_test(engine, file, model_path=source, dtype="bfloat16", max_length=128)
        except ModelError as error:
            say(str(error).partition(":")[0])
            return True
        return False

    for seed in range(seeds):
        torch.manual_seed(seed)  # of vLLM's sampling, too
        weights = {name: (one + 1e-4 * torch.randn_like(one)).bfloat16() for name, one in weights_of(model).items()}
        with fast_products(model.device, "bfloat16"):
            canary = canary_of(model, weights, rounding_of(model, weights))
        file, tolerance = load(weights), canary_tolerance(config, canary)
        differences.append((difference_from(canary, engine), tolerance))
        by_canary["none"] += differences[-1][0] > tolerance
        by_test["none"] += refuses(file)
        if seed < faulty_seeds:
            for fault in SAMPLING:
                with patch("gvm_stream.producers.engines.vllm.engine.SamplingParams", partial(wrongly, fault)):
                    by_test[fault] += refuses(file)
            name, other = (f"model.layers.{(3 + 5 * seed + step) % 30}.mlp.down_proj.weight" for step in (0, 1))
            load(weights | {name: weights[other].clone()})
            by_canary["one tensor of the next layer"] += difference_from(canary, engine) > tolerance
            by_test["one tensor of the next layer"] += refuses(file)
        for old in folder.iterdir():
            old.unlink()
        say(f"--- seed {seed}: self-test {dict(by_test)}, canary {dict(by_canary)} {differences[-1]}")
    engine.close()
    counts = {"seeds": seeds, "faulty_seeds": faulty_seeds, "self_test": by_test, "canary": by_canary}
    return counts | {"canary_differences_and_tolerances": differences}


def seconds_at_7b(folder: Path) -> dict[str, Any]:
    shape = {"hidden_size": 3584, "intermediate_size": 18944, "num_hidden_layers": 28, "vocab_size": 152064}
    Qwen2Config(**shape, num_attention_heads=28, num_key_value_heads=4).save_pretrained(folder)
    shapes, header, end = expected_shapes(str(folder)).shapes, {}, 0
    for name, size in shapes.items():
        header[name] = {"dtype": "BF16", "shape": size, "data_offsets": [end, end := end + 2 * math.prod(size)]}
    text, block = json.dumps(header).encode().ljust(1 << 16), (0.02 * torch.randn(1 << 24)).bfloat16().view(torch.uint8)
    with (folder / "weights").open("wb") as file:  # in pieces, since safetensors would hold all of it in memory
        file.write(len(text).to_bytes(8, "little") + text)
        for start in range(0, end, len(block)):
            file.write(block[: end - start].numpy())
    rows = torch.randint(10_000, (len(TEMPERATURES) * RESPONSES, PROMPT + TOKENS)).tolist()
    started = time.monotonic()
    reference_logits(str(folder), folder / "weights", "bfloat16", rows)
    return {"parameters": end // 2, "seconds": round(time.monotonic() - started)}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", type=int, default=30)
    arguments.add_argument("--faulty-seeds", type=int, default=5)
    arguments.add_argument("--size", action="store_true")
    options = arguments.parse_args()
    measure = seconds_at_7b if options.size else partial(alarms, options.seeds, options.faulty_seeds)
    with tempfile.TemporaryDirectory(prefix="gvm-self-test-") as folder:
        finish({"benchmark": "self_test", "machine": machine(), **measure(Path(folder))}, as_json=options.json)


if __name__ == "__main__":
    main()
