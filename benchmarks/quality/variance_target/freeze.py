"""Sample a model and compute its gradients with plain transformers.

    python -m benchmarks.quality.variance_target.freeze FOLDER KEEP tiny spans noisy smollm2 [--prompts N]

FOLDER has the data (benchmarks/README.md). KEEP gets the models, and a table of each (`frozen.py`).
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache, PreTrainedModel

import gvm_stream
from benchmarks.common.report import say
from benchmarks.quality.long_races.__main__ import warmed_up
from benchmarks.quality.long_races.tasks import TASKS
from benchmarks.quality.variance_target.frozen import Responses, save

DIMENSIONS = 2039
ARITHMETIC = Path(__file__).parents[3] / "examples" / "arithmetic"


class Subject(NamedTuple):
    model: Path
    rows: list[dict[str, Any]]
    reward: Callable[[str, str], float]
    max_tokens: int
    samples: int


def tiny(folder: Path, keep: Path) -> Subject:
    def reward(response: str, answer: str) -> float:
        return float("####" in response and response.rpartition("####")[2].strip() == answer)

    rows = map(json.loads, (ARITHMETIC / "train.jsonl").read_text().splitlines()[:512])
    return Subject(ARITHMETIC / "model", [row | {"kind": row["level"]} for row in rows], reward, 80, 256)


def spans(folder: Path, keep: Path) -> Subject:
    task = TASKS["spans"]
    splits = task.read(folder)
    return Subject(warmed_up(task, splits, keep), splits.train[:512], task.reward, task.max_tokens, 128)


def noisy(folder: Path, keep: Path) -> Subject:
    task = TASKS["noisy"]
    splits = task.read(folder)
    return Subject(warmed_up(task, splits, keep), splits.train[:256], task.reward, task.max_tokens, 48)


def smollm2(folder: Path, keep: Path) -> Subject:
    """Return SmolLM2-135M after 20 batches of `train` on `slots`, with prompts that it has not seen."""
    task, model = TASKS["slots"], keep / "smollm2"
    train, tuning, proof, _ = (
        [{key: value for key, value in row.items() if key != "solution"} for row in rows] for rows in task.read(folder)
    )
    if not model.exists():
        keys = {"run.steps": 20, "sampling.max_tokens": task.max_tokens, "eval.every_steps": 0, "eval.samples": 1}
        data = {"eval_data": proof[:32], "output_dir": keep / "smollm2.run"}
        gvm_stream.train(task.model, train, task.reward, recipe="recommended-4", **data, config=keys).save_model(model)
    return Subject(model, tuning[:192], task.reward, task.max_tokens, 64)


@torch.no_grad()
def sample(model: PreTrainedModel, prompt: list[int], end: int, subject: Subject) -> Iterator[tuple[list, list, int]]:
    """Yield the tokens, the log-probs and the count of each distinct response. Equal beginnings are computed once."""
    cache, tokens, running = DynamicCache(), torch.tensor([prompt]), [([], [], subject.samples)]
    while running:
        logprobs = model(tokens, past_key_values=cache, logits_to_keep=1).logits[:, -1].log_softmax(-1)
        longer, parents = [], []
        for row, (ids, of_ids, count) in enumerate(running):
            drawn, counts = torch.multinomial(logprobs[row].exp(), count, replacement=True).unique(return_counts=True)
            for token, times in zip(drawn.tolist(), counts.tolist(), strict=True):
                response = [*ids, token], [*of_ids, float(logprobs[row, token])], times
                if token == end or len(ids) + 1 == subject.max_tokens:
                    yield response
                else:
                    longer.append(response)
                    parents.append(row)
        cache.reorder_cache(torch.tensor(parents, dtype=torch.int64))
        running, tokens = longer, torch.tensor([ids[-1:] for ids, _, _ in longer])


def gradient(model: PreTrainedModel, prompt: list[int], response: list[int], signs: list[torch.Tensor]) -> torch.Tensor:
    """Return the CountSketch [DIMENSIONS] of grad log pi(response)."""
    logits = model(torch.tensor([prompt + response[:-1]]), logits_to_keep=len(response), use_cache=False).logits[0]
    logprob = -torch.nn.functional.cross_entropy(logits, torch.tensor(response), reduction="sum")
    sketch = torch.zeros(DIMENSIONS)
    for part, sign in zip(torch.autograd.grad(logprob, list(model.parameters())), signs, strict=True):
        signed, rest = (part * sign).flatten(), part.numel() % DIMENSIONS
        sketch[:rest] += signed[:rest]
        sketch = sketch.roll(-rest) + signed[rest:].view(-1, DIMENSIONS).sum(0)
    return sketch


def freeze(subject: Subject) -> Iterator[Responses]:
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(subject.model)
    model, end = AutoModelForCausalLM.from_pretrained(subject.model, dtype=torch.float32), tokenizer.eos_token_id
    signs = [torch.randint_like(parameter, 2) * 2 - 1 for parameter in model.parameters()]
    for number, row in enumerate(subject.rows):
        messages = [{"role": "user", "content": row["prompt"]}] if isinstance(row["prompt"], str) else row["prompt"]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids
        responses, logprobs, counts = zip(*sample(model, prompt, end, subject), strict=True)
        rewards = [(ids[-1] == end) * subject.reward(tokenizer.decode(ids[:-1]), row["answer"]) for ids in responses]
        gradients = torch.stack([gradient(model, prompt, ids, signs) for ids in responses]).numpy()
        columns = np.divide(counts, subject.samples), rewards, [*map(len, responses)]
        yield Responses(str(row["kind"]), prompt, *map(np.array, columns), gradients, [*map(np.array, logprobs)])
        if number % 32 == 31:
            say(f"{number + 1} of {len(subject.rows)} prompts")


def main() -> None:
    subjects = {"tiny": tiny, "spans": spans, "noisy": noisy, "smollm2": smollm2}
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("models", nargs="+", choices=subjects)
    arguments.add_argument("--prompts", type=int, help="greatest number of prompts of a model")
    options = arguments.parse_args()
    torch.set_num_threads(1)
    options.keep.mkdir(parents=True, exist_ok=True)
    for name in options.models:
        subject = subjects[name](options.folder, options.keep)
        save(list(freeze(subject._replace(rows=subject.rows[: options.prompts]))), options.keep / f"{name}.frozen")


if __name__ == "__main__":
    main()
