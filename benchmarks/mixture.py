"""What the allocator saves with a pretrained model, and whether accepted rollouts or groups teach it more.

SmolLM2-135M-Instruct with LoRA learns a mixture of six short tasks, from trivial to hopeless, through the whole stream.
Every batch has 48 rollouts of 4 tokens. The allocator is not told the task of a prompt. Held-out prompts are of all
tasks alike; accuracy and pass@16 are exact, as in `benchmarks.pretrained`. The learning rates were chosen with
`--seeds 9 --steps 16 --rates ...`.

    python -m benchmarks.mixture --json [--seeds 0,1,2] [--methods NAMES] [--rates RATES] [--steps 40]
        [--hopeless 800] [--mini-batches 12] [--every 4] [--folder DIR]
"""

from __future__ import annotations

import json
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.frontier import compare
from benchmarks.pretrained import train
from benchmarks.report import finish, machine, parser, say

Draw = Callable[[int, int], int]
TASKS: dict[str, Callable[[Draw], tuple[str, int]]] = {
    "copy": lambda draw: (f"{(a := draw(100, 999))},{a},{a},{a},", a),
    "count": lambda draw: (f"{(a := draw(100, 990))},{a + 1},{a + 2},", a + 3),
    "sum": lambda draw: (f"3+4=7\n{(a := draw(10, 89))}+{(b := draw(1, 9))}=", a + b),
    "difference": lambda draw: (f"7-4=3\n{(a := draw(10, 89))}-{(b := draw(1, 9))}=", a - b),
    "quotient": lambda draw: (f"{(a := draw(101, 999)) * (b := draw(13, 97))}/{b}=", a),
    "root": lambda draw: (f"sqrt({(a := draw(101, 999)) ** 2})=", a),
}
HOPELESS = ("quotient", "root")
TRAIN, HELDOUT = 200, 16
"""Prompts of each task."""
COMMON = {
    "sampling.max_tokens": 4,
    "data.max_prompt_tokens": 32,
    "producer.engine": "transformers",
    "allocation.coefficient": "reinforce",
    "allocation.prompts_per_step": 48,
    "learner.advantage": "allocated",
    "learner.lora_rank": 16,
    "learner.lr": 1e-4,
    "learner.keep_checkpoints": 100,
}
ELIMINATION = {"allocation.policy": "elimination"}
GROUPS = {
    "allocation.coefficient": "rloo",
    "allocation.prompts_per_step": 12,
    "allocation.rollouts_per_prompt": 4,
    "allocation.min_rollouts": 2,
}
METHODS: dict[str, dict[str, Any]] = {
    "one_each": {},
    "elimination": ELIMINATION,
    "groups": ELIMINATION | GROUPS,
    "groups_high_rate": ELIMINATION | GROUPS | {"learner.lr": 3e-4},
}
TARGETS = (0.4, 0.45, 0.5, 0.55)


def write_prompts(folder: Path, hopeless: int = TRAIN) -> dict[str, Path]:
    """Write both splits, and return the keys that name them."""
    rng = random.Random(0)
    splits: dict[str, list[str]] = {"train": [], "heldout": []}
    for name, task in TASKS.items():
        count = hopeless if name in HOPELESS else TRAIN
        answers: dict[str, int] = {}
        while len(answers) < count + HELDOUT:
            answers.setdefault(*task(rng.randint))
        rows = [json.dumps({"prompt": prompt, "answer": str(answer)}) + "\n" for prompt, answer in answers.items()]
        splits["train"] += rows[:count]
        splits["heldout"] += rows[count:]
    for split, rows in splits.items():
        (folder / f"{split}.jsonl").write_text("".join(rows))
    return {f"data.{split}": folder / f"{split}.jsonl" for split in splits}


def curves(run: dict[str, Any]) -> dict[str, Any]:
    """A run as `frontier.compare` takes it."""
    curve = run["curve"]
    return {
        "tokens": [point["tokens"] for point in curve],
        "accuracy": [point["accuracy"] for point in curve],
        "samples": [1] * len(curve),
        "pass_at_16": [point["pass_at_k"]["16"] for point in curve],
        "pass_at_k": curve[-1]["pass_at_k"],
        "entropy": run["entropy"][-1],
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", default="0,1,2")
    arguments.add_argument("--methods", default=",".join(METHODS), help=f"of {', '.join(METHODS)}")
    arguments.add_argument("--rates", default="", help="learning rates to try")
    arguments.add_argument("--steps", type=int, default=40)
    arguments.add_argument("--mini-batches", type=int, default=12)
    arguments.add_argument("--every", type=int, default=4, help="batches between two evaluations")
    arguments.add_argument(
        "--hopeless", type=int, choices=range(801), default=800, metavar="N", help="prompts of each hopeless task"
    )
    arguments.add_argument("--folder", type=Path, metavar="DIR", help="where results of finished runs are kept")
    options = arguments.parse_args()
    methods = {name: METHODS[name] for name in options.methods.split(",")}
    if options.rates:
        rates = options.rates.split(",")
        methods = {f"{name}@{rate}": of | {"learner.lr": rate} for name, of in methods.items() for rate in rates}
    runs: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in methods}
    with tempfile.TemporaryDirectory(prefix="gvm-mixture-") as temporary:
        folder = (options.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        common = COMMON | write_prompts(Path(temporary), options.hopeless)
        common |= {"run.steps": options.steps, "learner.checkpoint_every": options.every}
        common["learner.mini_batches"] = options.mini_batches
        for seed in map(int, options.seeds.split(",")):
            for name, settings in methods.items():
                runs[name][seed] = curves(train(name, common | settings, seed, folder))
                say(f"--- {name}, seed {seed}: {runs[name][seed]}")
    fewest = min(run["tokens"][-1] for of in runs.values() for run in of.values())
    result = {"equal_tokens": fewest, "methods": compare(runs, TARGETS, fewest, list(methods)[:1])}
    finish({"benchmark": "mixture", "machine": machine(), "hopeless": options.hopeless, **result}, as_json=options.json)


if __name__ == "__main__":
    main()
