"""TRL's GRPOTrainer with and without gvm-stream's allocator, on the arithmetic example:

    pip install -e '.[trl]'
    python examples/trl_grpo.py                 # three seeds of each in minutes, without a GPU

All train the same model from the same number of generated tokens, with the same learning rate, in batches of 256.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from gvm_stream.allocator import Rollouts, Settings

TASK = Path(__file__).parent / "arithmetic"
MOST_TOKENS = 80
WAYS: dict[str, tuple[int, Settings | None]] = {
    "TRL alone, groups of 8": (8, None),
    "8 rollouts per prompt on average, where they help": (
        4,
        Settings(budget=Rollouts(rollouts=8), min_rollouts=4, max_rollouts=32),
    ),
    "groups of 8 for the prompts that elimination selects": (
        8,
        Settings(policy="elimination", min_rollouts=8, shadow_uniform=0),
    ),
    "2 rollouts for each of many prompts, accepted ones only": (
        2,
        Settings(coefficient="reinforce", budget=Rollouts(rollouts=2), max_rollouts=2),
    ),
}
"""Size of a group, and what the allocator is told; None without allocator."""


def questions(name: str | Path) -> list[dict[str, Any]]:
    rows = [json.loads(line) for line in (TASK / name).read_text().splitlines()]
    return [{"prompt": [{"role": "user", "content": row["prompt"]}], "answer": row["answer"]} for row in rows]


def right(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
    """The reward: 1 for a response that ends with the answer after ####."""
    texts = [message["content"] for (message,) in completions]
    return [float(text.rpartition("####")[1:] == ("####", gold)) for text, gold in zip(texts, answer, strict=True)]


def train(
    way: str, seed: int, tokens: int, heldout: int, prompts: str | Path = "train_more.jsonl", lr: float = 3e-4
) -> tuple[float, float]:
    """Return the held-out accuracy before and after training on this many generated tokens."""
    from gvm_stream.dependencies.unmatched import hide_unmatched

    hide_unmatched()  # vLLM for CPUs installs a torchvision that does not fit
    import torch
    import trl
    from datasets import Dataset
    from transformers import AutoModelForCausalLM, AutoTokenizer, PrinterCallback, TrainerCallback

    from gvm_stream.integrations.trl import GRPOTrainer

    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(TASK / "model", padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(TASK / "model")

    def accuracy() -> float:
        asked = [row for row in questions("heldout.jsonl")[:heldout] for _ in range(4)]
        torch.manual_seed(0)
        inputs = tokenizer.apply_chat_template(
            [row["prompt"] for row in asked],
            add_generation_prompt=True,
            padding=True,
            return_tensors="pt",
            return_dict=True,
        )
        with torch.no_grad():
            output = model.eval().generate(**inputs, do_sample=True, top_k=0, max_new_tokens=MOST_TOKENS)
        texts = tokenizer.batch_decode(output[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        return mean(right([[{"content": text}] for text in texts], [row["answer"] for row in asked]))

    class Spending(TrainerCallback):
        """Counts the generated tokens, and ends the run when they are spent."""

        generated = 0

        def reward(self, completions: Any, completion_ids: list[list[int]], **columns: Any) -> list[float]:  # noqa: ANN401
            self.generated += sum(map(len, completion_ids))
            return right(completions, **columns)

        def on_step_end(self, args: object, state: object, control: Any, **_: object) -> None:  # noqa: ANN401
            control.should_training_stop = self.generated >= tokens

    spending = Spending()
    group, allocation = WAYS[way]
    before = accuracy()
    with tempfile.TemporaryDirectory() as folder:
        arguments = trl.GRPOConfig(
            output_dir=folder,
            num_generations=group,
            per_device_train_batch_size=64,
            steps_per_generation=4,
            gradient_accumulation_steps=1,
            max_completion_length=MOST_TOKENS,
            max_steps=100_000,
            learning_rate=lr,
            lr_scheduler_type="constant",
            seed=seed,
            beta=0.0,
            # Sizes of groups are planned for unscaled rewards. Selecting prompts changes nothing else of TRL.
            scale_rewards="none" if allocation and allocation.policy != "elimination" else "group",
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            disable_tqdm=True,
            logging_strategy="no",
            save_strategy="no",
            report_to=[],
        )
        trainer: trl.GRPOTrainer
        common = {
            "model": model,
            "args": arguments,
            "reward_funcs": spending.reward,
            "train_dataset": Dataset.from_list(questions(prompts)),
            "processing_class": tokenizer,
            "callbacks": [spending],
        }
        trainer = GRPOTrainer(**common, allocation=allocation) if allocation else trl.GRPOTrainer(**common)
        trainer.remove_callback(PrinterCallback)
        trainer.train()
    return before, accuracy()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=300_000, help="generated for training in each run")
    parser.add_argument("--heldout", type=int, default=300, help="questions that the accuracy is measured on")
    parser.add_argument("--processes", type=int, default=2, help="runs at a time")
    options = parser.parse_args()
    runs = [(way, seed) for way in WAYS for seed in range(options.seeds)]
    with ProcessPoolExecutor(options.processes, get_context("spawn")) as pool:
        futures = [pool.submit(train, way, seed, options.tokens, options.heldout) for way, seed in runs]
        results = {run: future.result() for run, future in zip(runs, futures, strict=True)}
    print(f"| held-out accuracy after {options.tokens:,} generated tokens | mean | standard deviation | runs |")
    print("|---|---|---|---|")
    for way in WAYS:
        after = [results[way, seed][1] for seed in range(options.seeds)]
        spread = f"{stdev(after):.3f}" if len(after) > 1 else ""
        print(f"| {way} | {mean(after):.3f} | {spread} | {', '.join(f'{value:.3f}' for value in after)} |")
    print(f"\nBefore training: {mean(before for before, _ in results.values()):.3f}")


if __name__ == "__main__":
    main()
