"""The time from the optimiser step to the engine's next token, with a learner and an engine in two processes.

    python benchmarks/speed/weight_updates.py FOLDER [--layers 19] [--engine transformers|vllm]

The model is a Llama of 1 GB in float32, whose weights are published below FOLDER: /dev/shm, or a folder on a disk. The
path is the product's, from `Publisher` to the canary's check, with a pipe in place of the allocator. With PYTHONPATH
set to a checkout of an earlier commit, this measures that. Figures are medians in seconds, after `WARM_UP` updates.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import shutil
import time
from contextlib import closing, nullcontext
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import numpy as np
import trio

from gvm_stream.config import Config
from gvm_stream.config.file import parse_config
from gvm_stream.dependencies.unmatched import hide_unmatched

WARM_UP, UPDATES = 5, 7
TOKENIZER = Path(__file__).parents[2] / "examples" / "arithmetic" / "model"


def engine_process(config: Config, pipe: Connection) -> None:
    hide_unmatched()
    from gvm_stream.producers.engine_thread import difference_from
    from gvm_stream.producers.engines.base import Request
    from gvm_stream.producers.main import prepare_engine
    from gvm_stream.stream.weights.source import WeightsSource

    engine, source = prepare_engine(config, "benchmark")[0](), WeightsSource(config.stream, "benchmark")

    async def serve() -> None:
        while published := pipe.recv():
            info, times = published.weights, [time.monotonic()]
            async with source.local(info) as path:
                engine.load_weights(path, info.version)
            times.append(time.monotonic())
            assert difference_from(info.canary, engine) < 1e-3
            times.append(time.monotonic())
            engine.submit(Request(id=info.version, prompt_tokens=np.array([5], np.int32), max_tokens=1, temperature=1))
            while engine.has_work():
                engine.step()
            pipe.send([*times, time.monotonic()])

    with closing(engine):
        trio.run(serve)


def measure(folder: Path, model_path: Path, layers: int, engine: str) -> dict[str, float]:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    from gvm_stream.learner.distributed.ranks import Ranks
    from gvm_stream.learner.publishing.publisher import Publisher

    torch.set_num_threads(1)
    sizes = {"hidden_size": 1024, "intermediate_size": 2816, "num_attention_heads": 16, "vocab_size": 4096}
    model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=layers, **sizes)).requires_grad_(False)
    model.save_pretrained(shutil.copytree(TOKENIZER, model_path, dirs_exist_ok=True))
    producer = {
        "engine": engine,
        "slots": 1,
        "engine_options": {"kv_cache_memory_bytes": 1 << 28} if engine == "vllm" else {},
    }
    raw = {"model": {"path": str(model_path)}, "data": {"train": "-", "max_prompt_tokens": 64}, "producer": producer}
    config, spawn = (
        parse_config(raw | {"sampling": {"max_tokens": 16}}, "benchmark"),
        multiprocessing.get_context("spawn"),
    )
    pipe, other = spawn.Pipe()
    child = spawn.Process(target=engine_process, args=(config, other))
    child.start()
    other.close()
    passes, rows, copies = [], [], [weight.clone() for weight in model.parameters()]
    for register in (model.register_forward_pre_hook, model.register_forward_hook):
        register(lambda *_: passes.append(time.monotonic()))
    feed = SimpleNamespace(busy=nullcontext, post=pipe.send, interrupt=lambda: pipe.send(None))
    feed.wake = feed.interrupt
    with closing(Publisher(config, folder, model, feed, Ranks())) as publisher, closing(pipe):
        for version in range(WARM_UP + UPDATES):
            torch._foreach_mul_(list(model.parameters()), 1.01)
            began = time.monotonic()
            torch._foreach_copy_(copies, list(model.parameters()))
            stepped = time.monotonic()
            publisher.publish(version, version)
            announced, loaded, checked, sampled = pipe.recv()
            canary = passes[-1] - passes[-2]
            row = {
                "total": sampled - stepped,
                "publishing": announced - stepped - canary,
                "loading": loaded - announced,
            }
            rows.append(
                row | {"canaries": canary + checked - loaded, "token": sampled - checked, "copy": stepped - began}
            )
        pipe.send(None)
    child.join()
    figures = {name: round(median(row[name] for row in rows[WARM_UP:]), 2) for name in rows[0]}
    return figures | {"bytes": sum(weight.nbytes for weight in copies)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--layers", type=int, default=19)
    parser.add_argument("--engine", choices=("transformers", "vllm"), default="transformers")
    options = parser.parse_args()
    hide_unmatched()
    with TemporaryDirectory(dir=options.folder) as folder, TemporaryDirectory() as model:
        print(json.dumps(measure(Path(folder), Path(model), options.layers, options.engine)))


if __name__ == "__main__":
    main()
