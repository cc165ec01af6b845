"""What adapters and truncated sampling cost an engine, in CPU seconds on one thread.

An update of a model with LoRA of rank 16 is timed as merged weights and as an adapter: `transfer` is the learner's
publishing, the checksum and the engine's loading; `canary` is the forward pass that each side adds. Each figure is the
lesser of two. Generation is timed for 16 prompts, also with `top_p` and `top_k`.

    python -m benchmarks.speed.engine_costs --json [--engines transformers vllm] [--dtype float32]
"""

from __future__ import annotations

import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import numpy as np

from benchmarks.common.report import finish, machine, parser, say
from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, ProducerSection, SamplingSection
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.producers.engine_thread import difference_from
from gvm_stream.producers.engines.base import Engine, Request
from gvm_stream.producers.main import prepare_engine
from gvm_stream.stream.protocol.kept_tokens import encode_kept

REPEATS, PROMPTS, TOKENS = 2, 16, 8
TRUNCATIONS = {"top_p 0.9": {"top_p": 0.9}, "top_k 50": {"top_k": 50}}


def time_updates(config: Config, engine: Engine, folder: Path) -> dict[str, float]:
    import torch

    from gvm_stream.learner.distributed.ranks import Ranks
    from gvm_stream.learner.model import load_and_shard
    from gvm_stream.learner.publishing.publisher import Publisher

    model, posted, passes, rows = load_and_shard(config.model.source, config, Ranks()), [], [], []
    for register in (model.register_forward_pre_hook, model.register_forward_hook):
        register(lambda *_: passes.append(time.process_time()))
    feed = SimpleNamespace(busy=nullcontext, post=posted.append, interrupt=lambda: None, wake=lambda: None)
    with closing(Publisher(config, folder, model, feed, Ranks())) as publisher:
        for version in range(1 + REPEATS):  # the first allocates memory
            for name, factor in model.named_parameters():
                if "lora_B" in name:
                    torch.nn.init.normal_(factor, std=0.003)
            started = time.process_time()
            publisher.publish(version, version)
            publisher.wait()
            info = posted[-1].weights
            engine.load_weights(Path(info.path), version)
            loaded, forward = time.process_time(), passes[-1] - passes[-2]
            difference = difference_from(info.canary, engine)
            rows.append((loaded - started - forward, forward + time.process_time() - loaded))
    transfer, canary = np.min(rows[1:], axis=0).tolist()
    return {"transfer_s": transfer, "canary_s": canary, "bytes": info.size, "canary_difference": difference}


def time_generation(config: Config, engine: Engine, first: int, **truncation: float) -> dict[str, float]:
    from gvm_stream.models.tokens import load_tokenizer

    tokenizer, sampling = load_tokenizer(config.model.source), SamplingSection(max_tokens=TOKENS, **truncation)
    for id in range(first, first + PROMPTS):
        prompt = np.array(tokenizer.encode(f"{id} is the number of"), np.int32)
        engine.submit(Request(id=id, prompt_tokens=prompt, **sampling.effective._asdict()))
    ends = []
    while not all(engine.progress().values()):
        ends += engine.step()
    started, before = time.process_time(), engine.generated_tokens
    while engine.has_work():
        ends += engine.step()
    return {
        "tokens_per_s": (engine.generated_tokens - before) / (time.process_time() - started),
        "kept_bytes_per_token": sum(len(encode_kept(end.kept)) for end in ends) / sum(end.tokens.size for end in ends),
    }


def measure(model: ModelSection, kind: str, weights: str) -> dict[str, dict[str, float]]:
    config = Config(
        model=model,
        data=DataSection(train="unused", max_prompt_tokens=80),
        sampling=SamplingSection(max_tokens=TOKENS),
        producer=ProducerSection(engine=kind, weights=weights, slots=PROMPTS, device="cpu"),
        learner=LearnerSection(lora_rank=16, device="cpu"),
    )
    with closing(prepare_engine(config, "benchmark")[0]()) as engine, TemporaryDirectory() as folder:
        found = {"update": time_updates(config, engine, Path(folder)), "plain": time_generation(config, engine, 10)}
        for number, (name, keys) in enumerate(TRUNCATIONS.items() if weights == "file" else (), 2):
            found[name] = time_generation(config, engine, number * PROMPTS, **keys)
    say(f"{kind}, {weights}: {found}")
    return found


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    arguments.add_argument("--dtype", default="float32", choices=["float32", "bfloat16"])
    arguments.add_argument("--engines", nargs="+", default=["transformers", "vllm"], choices=["transformers", "vllm"])
    arguments.add_argument("--weights", nargs="+", default=["file", "adapter"], choices=["file", "adapter"])
    options = arguments.parse_args()
    model = ModelSection(path=options.model, dtype=options.dtype)
    with ProcessPoolExecutor(1, initializer=hide_unmatched, max_tasks_per_child=1) as pool:  # vLLM keeps its memory
        found = {
            kind: {way: pool.submit(measure, model, kind, way).result() for way in options.weights}
            for kind in options.engines
        }
    result = {"benchmark": "engine_costs", "machine": machine(), "model": options.model, "dtype": options.dtype}
    finish(result | found, as_json=options.json)


if __name__ == "__main__":
    main()
