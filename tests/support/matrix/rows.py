"""A seeded table in which every pair of values of two settings occurs, and the configuration of each row."""

from __future__ import annotations

import asyncio
import inspect
import json
import random
from collections import defaultdict
from itertools import combinations, product
from pathlib import Path
from typing import NamedTuple

from tests.support.classifiers import save_classifier
from tests.support.families import FAMILIES, save_family
from tests.support.stream_processes import ROOT, free_address
from tests.support.tool_model import TEMPLATE, call
from tests.support.vision import picture

OPTIMIZERS = {"adamw": "adamw", "muon": "muon", "imported": "torch.optim:RMSprop"}
AVERAGES = {"none": {}, "ema": {"average": 0.5}, "bema": {"bema": 0.5}, "both": {"average": 0.5, "bema": 0.5}}
FACTORS = {
    "family": tuple(FAMILIES),
    "dtype": ("float32", "bfloat16"),
    "engine": ("transformers", "vllm", "vllm-server"),
    "weights": ("full", "lora"),
    "ranks": (1, 2),
    "source": ("data", "environment"),
    "teacher": ("none", "teacher"),
    "optimizer": tuple(OPTIMIZERS),
    "average": tuple(AVERAGES),
}
QUANTIZATION = "nf4-double"
END_TOKENS = [3, 10, 20, 30, 40, 50]
"""So many that random weights end most of their responses."""


class Row(NamedTuple):
    family: str = "Llama"
    dtype: str = "float32"
    engine: str = "transformers"
    weights: str = "full"
    ranks: int = 1
    source: str = "data"
    teacher: str = "none"
    optimizer: str = "adamw"
    average: str = "none"
    policy: str = "adaptive"
    """Not one of the pairs, which all have the default recipe. `SELECTING` has rows for other policies. `target`
    stands for a variance target, and `seconds` for the recipe `recommended-4` with replay and measured costs."""
    reward: str = "binary"
    """Nor is this. `SHAPED` has its rows. `shaped` is the negative sum of two functions, `ranks` orders whole groups,
    `model` is a reward model, and `outage` is down from before the kill until after the resume."""
    extra: str = "none"
    """Nor this. `EXTRA` has its rows.

    - `budget`: a recipe is trained to a budget, evaluated with its own sampling, and exported.
    - `carry_over`: late groups join later batches at a lag of 3, and training goes on during evaluations.
    - `own_method`: ReMax from a file outside the package.
    - `remote`: weights come through the learner's server and a host's cache.
    - `offload`: state and activations wait in main memory, with eager attention.
    - `memory`: one rank runs out of memory once, and weights and checkpoints are written without copies.
    - `compile`: compiled layers, and gradients that are reduced once a step.
    - `prefix`: all prompts have a long system message, and every batch must be computed as prefix trees.
    - `encoder`, `pgpo`: with images, a trained vision encoder, or PGPO.
    - `top_p`: sampling is truncated by top-p, top-k and min-p together.
    - `stop`: responses end at stop strings.
    - `pace`: weights are published in shared memory every second batch, caches are kept, and checkpoints go by time.
    - `keep`: the checkpoint of every batch is kept.
    - `merge`: the prompts of `prefix`, and four optimiser steps that are merged into fewer.
    - `subsample`: training counts as so costly that rollouts are left out, and there is no KL penalty.
    - `auto_lr`: the learner measures its learning rate, and clips only outliers.
    - `schedule`: a linear schedule with a warm-up, truncated responses left out of the loss, and split groups.
    """

    def __str__(self) -> str:
        return "-".join(map(str, self))

    @property
    def refusal(self) -> str:
        """A part of the sentence with which the row must be refused; empty if it must live."""
        if self.average == "both":
            return "are two averages of the weights"
        if self.family in ("Qwen3.5", "Qwen3-Next") and self.dtype == "float32" and self.engine != "transformers":
            return 'vLLM computes its linear attention in "bfloat16" only'
        return ""

    @property
    def pairs(self) -> set[tuple]:
        return set(combinations(enumerate(self[: len(FACTORS)]), 2))


SELECTING = [
    Row("Gemma-2", "bfloat16", "vllm", "lora", policy="elimination"),
    Row("Qwen3", "bfloat16", "vllm-server", ranks=2, policy="unbiased"),
    Row("gpt-oss", source="environment", policy="elimination"),
    Row("Qwen3", "bfloat16", policy="prompt_gdro"),
    Row("Qwen2", "bfloat16", "vllm", "lora", ranks=2, policy="seconds"),
    Row("Mistral", engine="vllm-server", source="environment", policy="seconds"),
    Row("Gemma-3", "bfloat16", policy="sequential", extra="prefix"),
    Row("Qwen3-MoE", "bfloat16", "vllm", "lora", ranks=2, policy="target", reward="shaped"),
    Row("Gemma-2", source="environment", policy="target"),
    Row("Mistral", source="environment", policy="uniform"),
]
SHAPED = [
    Row("Qwen2", "bfloat16", "vllm", "lora", policy="elimination", reward="shaped"),
    Row("Gemma-3", ranks=2, policy="neyman", reward="shaped"),
    Row("Qwen3", "bfloat16", "vllm", "lora", policy="seconds", reward="ranks"),
    Row("Mistral", ranks=2, policy="dapo", reward="ranks"),
    Row("Gemma-2", "bfloat16", reward="ranks"),
    Row("Gemma-2", "bfloat16", "vllm-server", policy="elimination", reward="model"),
    Row("Qwen2", weights="lora", reward="model"),
    Row("Gemma-3", "bfloat16", ranks=2, reward="outage"),
    Row("Qwen3", "bfloat16", "vllm", "lora", policy="seconds", reward="outage"),
    Row("Mistral", engine="vllm-server", reward="outage"),
]
EXTRA = [
    Row("Gemma-3", "bfloat16", "vllm", "lora", ranks=2, policy="uniform", extra="budget"),
    Row("gpt-oss", source="environment", policy="uniform", extra="budget"),
    Row("Qwen3-MoE", "bfloat16", "vllm-server", policy="uniform", extra="own_method"),
    Row("Qwen3-MoE", "bfloat16", "vllm", "lora", ranks=2, extra="remote"),
    Row("Gemma-3", "bfloat16", "vllm-server", extra="remote"),
    Row("Qwen2", "bfloat16", "vllm", extra="offload"),
    Row("Mistral", "bfloat16", weights="lora", ranks=2, extra="offload"),
    Row("Qwen3", "bfloat16", "vllm", ranks=2, extra="compile"),
    Row("Gemma-3", "bfloat16", "transformers", "lora", ranks=2, teacher="teacher", extra="prefix"),
    Row("Qwen3-MoE", "float32", "vllm", policy="elimination", extra="prefix"),
    Row("gpt-oss", "float32", "transformers", optimizer="muon", extra="prefix"),
    Row("Qwen3", "bfloat16", "vllm", "lora", ranks=2, policy="dapo", extra="schedule"),
    Row("Gemma-2", optimizer="imported", extra="schedule"),
    Row("Qwen3-MoE", "bfloat16", "vllm", ranks=2, extra="memory"),
    Row("Gemma-3", weights="lora", ranks=2, extra="memory"),
    Row("gpt-oss", "bfloat16", ranks=2, optimizer="adamw_8bit", extra="offload"),
    Row("Mistral", ranks=2, source="environment", extra="top_p"),
    Row("Qwen3", "bfloat16", "vllm", "lora", ranks=2, policy="target", extra="carry_over"),
    Row("Gemma-3", "bfloat16", weights="lora", extra="stop"),
    Row("Qwen3", "bfloat16", "vllm", policy="seconds", extra="stop"),
    Row("Qwen2", engine="vllm-server", extra="stop"),
    Row("Gemma-3", "bfloat16", weights="lora", optimizer="muon", extra="auto_lr"),
    Row("gpt-oss", source="environment", optimizer="adamw_8bit", extra="auto_lr"),
    Row("Qwen3-MoE", "bfloat16", "vllm", "lora", ranks=2, extra="auto_lr"),
    Row("Qwen3", "bfloat16", "vllm", ranks=2, extra="pace"),
    Row("Gemma-3", weights="lora", ranks=2, extra="pace"),
    Row("Qwen3", "bfloat16", weights="lora", ranks=2, extra="keep"),
    Row("Qwen2", "bfloat16", "vllm", "lora", ranks=2, reward="shaped", extra="merge"),
    Row("Qwen3", "bfloat16", "vllm", "lora", ranks=2, extra="subsample"),
    Row("Gemma-3", reward="shaped", extra="subsample"),
]
ADAPTERS = [
    Row("Qwen3-MoE", weights="adapter", ranks=2, average="ema", extra="remote"),
    Row("Gemma-3", "bfloat16", "vllm", "adapter", optimizer="adamw_8bit", extra="top_p"),
    Row("Qwen2", engine="vllm-server", weights="adapter", extra="top_p"),
    Row("Gemma-2", weights="qlora", ranks=2, optimizer="adamw_8bit", extra="prefix"),
    Row("Qwen3", "bfloat16", "vllm", "qlora", policy="uniform", extra="budget"),
    Row("Llama", "bfloat16", weights="qlora", optimizer="adamw_8bit", extra="offload"),
]
IMAGES = [
    Row("Idefics3", weights="lora", ranks=2, source="images", policy="seconds", extra="prefix"),
    Row("Idefics3", "bfloat16", "vllm", source="images", extra="encoder"),
    Row("Idefics3", engine="vllm-server", source="images", extra="pgpo"),
    Row("Qwen2.5-VL", "bfloat16", weights="lora", source="images", extra="encoder"),
    Row("Qwen2.5-VL", engine="vllm", ranks=2, source="images", extra="prefix"),
    Row("Qwen2.5-VL", "bfloat16", "vllm-server", source="images", optimizer="muon", policy="uniform", extra="budget"),
    Row("Qwen3-VL", source="images", average="ema", extra="prefix"),
    Row("Qwen3-VL", "bfloat16", "vllm", "lora", ranks=2, source="images", extra="pgpo"),
    Row("Qwen3-VL", engine="vllm-server", ranks=2, source="images", extra="encoder"),
    Row("Qwen3-VL", "bfloat16", weights="lora", source="images", policy="target", extra="offload"),
]
EPISODES = [
    Row("Gemma-3", weights="lora", ranks=2, source="agent", policy="seconds", extra="top_p"),
    Row("Qwen3", "bfloat16", "vllm", source="agent", policy="elimination", reward="shaped"),
    Row("Mistral", "bfloat16", "vllm-server", "lora", source="tools"),
    Row("Qwen2", "bfloat16", ranks=2, source="agent", policy="target", extra="top_p"),
    Row("Llama", weights="adapter", source="agent", policy="seconds", extra="carry_over"),
    Row("Qwen3", source="agent", reward="shaped", extra="carry_over"),
]


def covering(candidates: list[Row], covered: set[tuple]) -> list[Row]:
    """Take the row with the most new pairs until there are none. Of equals, the one that takes less time."""
    random.Random(0).shuffle(candidates)
    candidates.sort(key=lambda row: (row.source, row.ranks))
    bits = defaultdict(lambda: 1 << len(bits))  # a set of pairs is a number, since every process of pytest does this
    new, rows = [sum(map(bits.__getitem__, row.pairs - covered)) for row in candidates], []
    while taken := max(new, key=int.bit_count):
        rows.append(candidates[new.index(taken)])
        new = [left & ~taken for left in new]
    return sorted(rows, key=lambda row: (FACTORS["family"].index(row.family), row.engine))


def table() -> tuple[list[Row], list[Row]]:
    """Return the rows that live and those that are refused. A refused row tests none of its other pairs, so every pair
    that can live is in a row that does."""
    every = [Row(*values) for values in product(*FACTORS.values())]
    living = covering([row for row in every if not row.refusal], set())
    refused = covering([row for row in every if row.refusal], set().union(*(row.pairs for row in living)))
    triples = [Row(family, "float32", engine) for family in FAMILIES for engine in FACTORS["engine"]]
    living += SELECTING + SHAPED + EXTRA + ADAPTERS + IMAGES + EPISODES
    return living, refused + [row for row in triples if row.refusal]


def parity(response: str) -> float:
    """A reward that random weights earn, too."""
    return sum(response.encode()) % 2


def fickle(response: str) -> float:
    """`parity`, but down while a file says so."""
    if Path(__file__).with_name("down").exists():
        raise RuntimeError("the grader is down")
    return sum(response.encode()) % 2


async def brevity(completion_ids, **kwargs):
    """As in TRL, and so low that no sum is above 0."""
    return [-2 - len(ids) / 40 for ids in completion_ids]


def places(completion_ids):
    return [sum(own > other for other in completion_ids) for own in completion_ids]


async def agent(row, client):
    """Ask twice at once, continue the first conversation, and leave its last turn to the reward."""

    async def ask(*chat, **fields):
        return (await client.chat.completions.create(model="any", messages=chat, **fields)).choices[0].message

    question = {"role": "user", "content": row["prompt"]}
    first, _ = await asyncio.gather(ask(question, max_tokens=6), ask(question, max_tokens=6, stop=[*"aeiou"]))
    await ask(question, first, {"role": "user", "content": "?"})


def act() -> int:
    """Act."""
    Path(__file__).with_name("called").touch()
    return 7


def with_tool_calls(model: Path) -> None:
    """Make some tokens of a model stand for whole calls, so that random weights call `act`."""
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    for blanks, letter in enumerate("MNOPQRSTUVWXYZ"):
        vocabulary[call("act") + " " * blanks] = vocabulary.pop(letter)
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    template = TEMPLATE.replace("<system>", "").replace("<end>", "<|end|>").replace("<user>", "<|user|>")
    (model / "chat_template.jinja").write_text(template)


def rows_with_images(folder: Path) -> str:
    """Write rows with no image, one or two, and return their file."""
    for number in range(41):
        picture(number, (64, 32) if number % 2 else (24, 64)).save(folder / f"{number}.png")
    rows = [{"prompt": f"{n}?", "images": [f"{n + i}.png" for i in range(n % 3)]} for n in range(40)]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return str(folder / "rows.jsonl")


def write_config(row: Row, folder: Path) -> Path:
    """Write the models of a row and its configuration, and return the file of that."""
    model = save_family(row.family, folder / "model")
    # As many models have it: transformers loads a temperature without do_sample, and refuses to save it.
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": END_TOKENS, "temperature": 0.6}))
    config = {
        "run": {"dir": str(folder / "run"), "steps": 1000, "recipe": ""},
        "model": {"path": str(model), "dtype": row.dtype},
        "data": {"max_prompt_tokens": 32},
        "sampling": {"max_tokens": 40, "temperature": 0.8},
        "allocation": {"policy": row.policy, "prompts_per_step": 4, "rollouts_per_prompt": 4, "max_lag": 0},
        "stream": {"address": free_address(), "heartbeat_s": 0.3, "silence_s": 60},
        "producer": {"engine": row.engine, "slots": 12},
        "learner": {
            "optimizer": OPTIMIZERS.get(row.optimizer, row.optimizer),
            "lr": 1e-3,
            "muon_lr": 1e-2,
            "lora_rank": 0 if row.weights == "full" else 4,
            "checkpoint_every": 3,
            "keep_checkpoints": 3,
            # As on GPUs; with bfloat16 these two meet every value of the other settings.
            "gradient_checkpointing": row.dtype == "bfloat16",
            "kl_coefficient": 0.01 if row.dtype == "bfloat16" else 0,
            **AVERAGES[row.average],
        },
        "eval": {"prompts": 4, "samples": 1, "every_steps": 0},
        "metrics": {"port": 0},
    }
    if row.weights == "adapter":
        config["producer"]["weights"] = "adapter"
    if row.weights == "qlora":
        config["model"]["quantization"] = QUANTIZATION
    if row.extra == "stop":
        config["sampling"]["stop"] = ["+", "7", "12"]
    if row.extra == "top_p":
        config["sampling"] |= {"top_p": 0.9, "top_k": 16, "min_p": 0.02}
    if row.policy == "target":
        config["allocation"] |= {"policy": "neyman", "variance_target": 0.8}
        config["learner"]["measure_every"] = 3
    if row.policy == "unbiased":
        config["allocation"] |= {"policy": "elimination", "options": {"unbiased": True}}
    if row.policy in ("seconds", "sequential"):
        design = {"options": {"choose_size": True}} if row.policy == "seconds" else {"design": "sequential"}
        config["allocation"] |= {"policy": "elimination", "cost": "seconds", **design}
    if row.policy == "adaptive":
        config["allocation"] = {"prompts_per_step": 8, "max_lag": 0}
    if row.policy in ("seconds", "adaptive"):
        config["run"]["recipe"] = "recommended" if row.policy == "adaptive" else "recommended-4"
        config["learner"]["mini_batches"] = 1  # in a second step, log-probs differ from the engine's
    if row.extra == "budget":
        config["run"]["recipe"] = "grpo"
        config["eval"] |= {"temperature": 0.6, "top_p": 0.9, "max_tokens": 48}
    if row.extra == "own_method":
        remax = ROOT / "examples" / "own_remax.py"
        config["run"]["methods"], config["learner"]["advantage"] = [f"{remax}:GreedyResponse"], f"{remax}:Remax"
        config["eval"]["temperature"] = 0
    if row.extra == "carry_over":
        config["allocation"] |= {"carry_over": True, "max_lag": 3}
        config["eval"]["every_steps"] = 2
    if row.extra == "pace":
        config["allocation"] |= {"carry_over": True, "max_lag": 3}
        config["learner"] |= {"weights_dir": "auto", "publish_every": 2, "checkpoint_s": 1e-3}
        config["producer"]["kv_policy"] = "keep"
    if row.extra == "keep":
        config["learner"] |= {"keep_checkpoints": 0, "keep_every": 1}
    if row.extra == "memory":
        config["run"]["methods"] = [f"{Path(__file__).with_name('short_memory.py')}:ShortMemory"]
    if row.extra == "remote":
        config["stream"]["weights_address"] = free_address()
        config["producer"]["weights_cache"] = str(folder / "cache")
    if row.extra == "offload":
        config["learner"] |= {"offload_state": True, "offload_activations": True, "attention": "eager"}
    if row.extra == "compile":
        config["learner"] |= {"compile": True, "reduce_gradients": "step"}
    if row.extra == "schedule":
        config["learner"] |= {"schedule": "linear", "warmup_steps": 0.002, "mask_truncated": True}
        config["learner"] |= {"mini_batches": 6, "split_groups": True}
    if row.extra == "auto_lr":
        config["learner"] |= {"lr": "auto", "schedule": "linear", "max_grad_norm": "auto"}
        del config["learner"]["muon_lr"]
    if row.extra == "subsample":
        config["allocation"] |= {"prompts_per_step": 16, "options": {"training_cost": 10}}
        config["learner"]["kl_coefficient"] = 0
    if row.extra == "merge":
        config["learner"] |= {"mini_batches": 4, "merge_mini_batches": True}
    if row.extra in ("prefix", "merge"):
        config["data"] |= {"system": "+".join(map(str, range(40))), "max_prompt_tokens": 160}
    if row.extra == "encoder":
        config["learner"]["train_vision_encoder"] = True
    if row.extra == "pgpo":
        config["run"]["methods"] = ["gvm_stream.methods.pgpo:Pgpo"]
    if row.source != "environment":
        config["data"]["train"] = str(ROOT / "examples" / "arithmetic" / "heldout.jsonl")
        if row.source == "images":
            config["data"] |= {"train": rows_with_images(folder), "images": True, "heldout_share": 0.3}
            config["data"]["max_prompt_tokens"] += 24
        (folder / "parity.py").write_text(inspect.getsource(parity))
        config["verifier"] = {"kind": "python", "function": "parity:parity", "overlong": {"mode": "score"}}
        if row.reward == "shaped":
            (folder / "brevity.py").write_text(inspect.getsource(brevity))
            functions = {f"{folder}/{name}.py:{name}": 1.0 for name in ("parity", "brevity")}
            config["verifier"] = {"functions": functions, "success": "parity"}
        if row.reward == "outage":
            (folder / "fickle.py").write_text(f"from pathlib import Path\n{inspect.getsource(fickle)}")
            config["verifier"]["function"] = f"{folder}/fickle.py:fickle"
        if row.reward == "ranks":
            (folder / "places.py").write_text(inspect.getsource(places))
            config["verifier"]["function"] = f"{folder}/places.py:places"
        if row.reward == "model":
            paths = {save_classifier(folder / "reward", labels=2): 1.0}
            config["verifier"] = {"kind": "reward_model", "reward_model": {"paths": paths}}
    else:
        config["environment"] = {"id": "two_turns", "folder": str(ROOT / "tests" / "support" / "environments")}
    if row.source == "agent":
        (folder / "agent.py").write_text(f"import asyncio\n{inspect.getsource(agent)}")
        config["environment"] = {"agent": f"{folder}/agent.py:agent"}
    if row.source == "tools":
        with_tool_calls(model)
        (folder / "act.py").write_text(f"from pathlib import Path\n{inspect.getsource(act)}")
        config["environment"] = {"tools": [f"{folder}/act.py:act"]}
    if row.teacher == "teacher":  # padded further than most models, and less far than one
        teacher = save_family("Gemma-2", folder / "teacher", seed=1, vocab_size=160)
        config["learner"] |= {"teacher": str(teacher), "loss": "distill"}
    if row.engine == "vllm":
        config["producer"]["engine_options"] = {"kv_cache_memory_bytes": 1 << 26}
    if row.engine == "vllm-server":
        config["producer"]["servers"] = [free_address().replace("tcp", "http")]
    (folder / "config.json").write_text(json.dumps(config))
    return folder / "config.json"
