"""A script for TRL's GRPOTrainer, in which one import turns on the adaptive rule.

pip install -e '.[trl]'
python examples/trl_grpo.py [STEPS]    # a minute or two without a GPU
"""

import json
import sys
from pathlib import Path

from gvm_stream.dependencies.unmatched import hide_unmatched

TASK = Path(__file__).parent / "arithmetic"


def questions(name: str) -> list[dict]:
    rows = [json.loads(line) for line in (TASK / name).read_text().splitlines()]
    return [{"prompt": [{"role": "user", "content": row["prompt"]}], "answer": row["answer"]} for row in rows]


def right(completions: list[list[dict]], answer: list[str], **_: object) -> list[float]:
    """The reward: 1 for a response that ends with the answer after ####."""
    texts = [message["content"] for (message,) in completions]
    return [float(text.rpartition("####")[1:] == ("####", gold)) for text, gold in zip(texts, answer, strict=True)]


def main(steps: int = 150) -> None:
    hide_unmatched()  # only needed beside vLLM for CPUs, which installs a torchvision that does not fit
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl import GRPOConfig

    from gvm_stream.integrations.trl import GRPOTrainer  # was: from trl import GRPOTrainer

    args = GRPOConfig(
        output_dir="runs/trl_grpo",
        max_steps=steps,
        per_device_train_batch_size=64,
        max_completion_length=80,
        learning_rate=4e-4,
        warmup_steps=10,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
    )
    trainer = GRPOTrainer(
        model=str(TASK / "model"),
        reward_funcs=right,
        args=args,
        train_dataset=Dataset.from_list(questions("train.jsonl")),
        processing_class=AutoTokenizer.from_pretrained(TASK / "model", padding_side="left"),
    )
    trainer.train()  # its logs have the figures allocation/...
    trainer.save_model()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
