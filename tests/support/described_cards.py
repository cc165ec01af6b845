"""GPUs and models by their descriptions, and what `init` decides for them.

python -m tests.support.described_cards      # writes the table of docs/compatibility.md
"""

from __future__ import annotations

import os
import re
import uuid
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus import placement
from gvm_stream.runner.setup import gpu_settings
from gvm_stream.runner.setup.adapters import decide_updates
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.pace import decide_pace
from gvm_stream.runner.setup.training import decide_training
from gvm_stream.stream.sizing.memory_needs import Shape
from gvm_stream.stream.sizing.weights_folder import SharedMemory
from tests.support import ROOT

CARDS = {
    "T4": (Gpu("0", "Tesla T4", 15360 << 20, 7.5), 12),
    "16 GB": (Gpu("0", "RTX 4080", 16376 << 20, 8.9), 32),
    "24 GB": (Gpu("0", "L4", 23034 << 20, 8.9), 32),
    "40 GB": (Gpu("0", "A100", 40960 << 20, 8.0), 80),
    "80 GB": (Gpu("0", "H100", 81559 << 20, 9.0), 128),
}
"""Each with the GiB of main memory that a machine has for it."""
QWEN = {
    "0.5B": Shape(494_032_768, 24, 896, 4864, 256, 151_936, True, 14, quantizable=357_826_560),
    "1.5B": Shape(1_543_714_304, 28, 1536, 8960, 512, 151_936, True, 12, quantizable=1_310_195_712),
    "3B": Shape(3_085_938_688, 36, 2048, 11_008, 512, 151_936, True, 16, quantizable=2_774_532_096),
    "7B": Shape(7_615_616_512, 28, 3584, 18_944, 1024, 152_064, False, 28, quantizable=6_525_288_448),
}
ENGINES = ("vllm", "transformers")
PAGE = ROOT / "docs" / "compatibility.md"


def environment(folder, *gpus):
    """Return the variables with which a process finds these GPUs."""
    machine = uuid.uuid5(uuid.NAMESPACE_URL, str(folder)).hex  # runs of other tests reserve other GPUs
    lines = "".join(
        f"{n}, GPU-{machine}-{n}, {gpu.name}, {gpu.memory >> 20}, {gpu.capability}, {gpu.used >> 20}\\n"
        for n, gpu in enumerate(gpus)
    )
    (folder / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '{lines}'\n")
    (folder / "nvidia-smi").chmod(0o755)
    return {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHONPATH": f"{ROOT}/tests/support/gpu_host:{ROOT}"}


@contextmanager
def machine(name, count, size, gib=0):
    """Yield the GPUs of a machine on which every model has the shape of that size, or that shape."""
    gpu, each = CARDS[name]
    with ExitStack() as stack:
        for module in (placement, gpu_settings):
            known = {"shape_of": lambda path: QWEN.get(size, size), "total_memory": lambda: (gib or each * count) << 30}
            stack.enter_context(patch.multiple(module, **known))
        stack.enter_context(patch("gvm_stream.config.rules.engine.find_spec"))  # as with the extra `vllm`
        yield [gpu._replace(number=str(number)) for number in range(count)]


def drafted(gpus, engine, *given, prompts=8192):
    """Return the draft for prompts of up to 256 tokens and responses of up to 1,024."""
    draft = Draft("run.toml", [f"model.path={ROOT}/examples/arithmetic/model", "data.train=rows.jsonl", *given])
    earlier = {"run.recipe": "recommended", "data.max_prompt_tokens": 256, "sampling.max_tokens": 1024}
    earlier |= {"producer.engine": engine, "producer.device": "cuda", "learner.device": "cuda"}
    for key, value in (earlier | {"learner.gradient_checkpointing": True}).items():
        draft.decide(key, value, "")
    decide_training(draft, range(0, 2**32, 2**32 // prompts), tiny=False, gpu=True, cards=gpus)
    decide_updates(draft, gpu_settings.shape_of(""), gpus)
    decide_pace(draft, gpu_settings.shape_of(""), gpus, SharedMemory.of_idle_host(gpu_settings.total_memory()), prompts)
    return draft


def cell(name, count, size, engine):
    with machine(name, count, size) as gpus:
        try:
            config = drafted(gpus, engine).config()
        except ConfigError:
            return "no"
    learner, producers = config.learner, config.run.producers
    words = ["QLoRA" if config.model.quantization else "LoRA" if learner.lora_rank else "full"]
    words += ["8-bit"] * (learner.optimizer == "adamw_8bit")
    words += ["offload"] * (learner.offload_state or learner.offload_activations)
    words += ["bf16"] * (name == "T4" and config.model.dtype == "bfloat16")
    words += ["shared" if learner.ranks + producers > count else f"{learner.ranks}+{producers}"] * (count > 1)
    return " ".join(words)


def table():
    rows = [["GPUs", "main memory", *QWEN], ["---"] * 6]
    for name, (_, gib) in CARDS.items():
        for count in (1, 2, 4, 8):
            cells = [" / ".join(dict.fromkeys(cell(name, count, size, one) for one in ENGINES)) for size in QWEN]
            rows.append([f"{count} x {name}", f"{count * gib} GiB", *cells])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


if __name__ == "__main__":
    PAGE.write_text(re.sub(r"^\| GPUs \|.*\n(\|.*\n)*", table(), PAGE.read_text(), flags=re.MULTILINE))
