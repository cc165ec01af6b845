"""Does a pretrained language model learn more from a token with one rollout a prompt, or with groups of them?

Real runs of `gvm-stream run examples/smollm2_sums.toml` (SmolLM2-135M-Instruct on vLLM): as the file has it, one
rollout of each of 64 prompts, accepted ones only; and GRPO, four of each of 16. Both make eight optimiser steps with
a batch. The file's learning rate was the best of 5e-6, 1e-5 and 3e-5 for either (`--rates` tries others). Held-out
accuracies are exact: answers are one or two digits, so the chance of the right one is read off the checkpoint and not
sampled. They are compared over the same seeds after as many tokens generated for training. One run at a time; with
`--folder` results of finished runs are kept, and a benchmark that was interrupted goes on.

    python -m benchmarks.pretrained --json [--seeds 0,1,2] [--methods one_each,grpo] [--rates 1e-5,3e-5]
        [--set section.key=value ...] [--folder DIR]
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from benchmarks.report import finish, free_address, machine, parser, say
from examples.smollm2.make import FOLDER, write_prompts
from gvm_stream.commands.compare.intervals import mean_interval
from gvm_stream.data.prompts import Prompt
from gvm_stream.data.store import load_prompt_set
from gvm_stream.models.files import base_of, is_adapter
from gvm_stream.unmatched import hide_unmatched

CONFIG = FOLDER.parent / "smollm2_sums.toml"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BASE = "grpo"
METHODS: dict[str, dict[str, Any]] = {
    "one_each": {},
    BASE: {
        "allocation.coefficient": "rloo",
        "allocation.prompts_per_step": 16,
        "allocation.rollouts_per_prompt": 4,
        "allocation.min_rollouts": 2,
        "learner.advantage": "grpo",
    },
}
"""What a method changes in the file."""
SETTINGS = {
    "run.steps": 4,
    "learner.checkpoint_every": 2,
    "learner.measure_every": 0,
    "producer.self_test": "false",
    "eval.prompts": 8,  # sampled ones are not looked at
    "eval.samples": 1,
    "eval.every_steps": 0,
    "metrics.port": 0,
    "stream.silence_s": 60,
}


def train(name: str, settings: dict[str, Any], seed: int, folder: Path) -> dict[str, Any]:
    """One run, in short. Takes what `folder` says of it, if it was finished there; checkpoints are not kept."""
    kept, run = folder / f"{name}-{seed}.json", folder / f"{name}-{seed}"
    if not kept.exists():
        shutil.rmtree(run, ignore_errors=True)  # what an interrupted benchmark left
        fixed = {"run.seed": seed, "run.dir": run, "stream.address": free_address()}
        command = [sys.executable, "-m", "gvm_stream", "run", str(CONFIG), "--plain"]
        command += [f"--{key}={value}" for key, value in (SETTINGS | fixed | settings).items()]
        done = subprocess.run(command, stdout=sys.stderr, check=False)
        if done.returncode:
            raise SystemExit(f"{' '.join(command)} ended with status {done.returncode}")
        kept.write_text(json.dumps(summary(run)))
        shutil.rmtree(run)
    content: dict[str, Any] = json.loads(kept.read_text())
    return content


def summary(run: Path) -> dict[str, Any]:
    """What the start model and the checkpoints get right, by tokens generated for training until then; and what the
    run took."""
    report = json.loads((run / "report.json").read_text())
    steps, tokens = report["history"]["steps"], report["tokens"]
    training_tokens = tokens["generated"] - tokens["evaluation"]
    prompts = load_prompt_set(run / "prompts.msgpack").heldout
    curve = [{"step": 0, "tokens": 0, **score(MODEL, prompts)}]
    for checkpoint in sorted((run / "checkpoints").glob("step-*")):
        step = int(checkpoint.name.removeprefix("step-"))
        taken = round(training_tokens * step / len(steps))  # all batches have as many rollouts, as good as equally long
        curve.append({"step": step, "tokens": taken, **score(str(checkpoint), prompts)})
    return {
        "curve": curve,
        "rewards": [round(row["stats"]["reward_mean"], 3) for row in steps],
        "entropy": [round(row["stats"]["entropy"], 3) for row in steps],
        "trained_tokens": tokens["trained"],
        "seconds": round(report["seconds"]),
    }


def score(model: str, prompts: tuple[Prompt, ...]) -> dict[str, Any]:
    """Held-out accuracy and pass@k at temperature 1."""
    chances = right_answers(model, prompts)
    return {
        "accuracy": round(float(chances.mean()), 4),
        "pass_at_k": {str(k): round(float((1 - (1 - chances) ** k).mean()), 4) for k in (4, 16)},
    }


@cache
def right_answers(path: str, prompts: tuple[Prompt, ...]) -> npt.NDArray[np.float64]:
    """Every prompt's chance of its answer's digits, one token each, with no further digit after them."""
    hide_unmatched()
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.set_num_threads(1)
    tokenizer: Any = AutoTokenizer.from_pretrained(path)
    model: Any = AutoModelForCausalLM.from_pretrained(base_of(path), dtype=torch.float32)
    if is_adapter(path):
        from peft import PeftModel

        model = PeftModel.from_pretrained(model, path)
    digits = tokenizer.convert_tokens_to_ids(list("0123456789"))
    asked = [np.frombuffer(prompt.tokens, "<i4").tolist() for prompt in prompts]
    rows = [ids + [digits[int(digit)] for digit in p.answer] for ids, p in zip(asked, prompts, strict=True)]
    tokens = torch.zeros(len(rows), max(map(len, rows)), dtype=torch.int64)  # padded on the right: nothing sees it
    for row, ids in zip(tokens, rows, strict=True):
        row[: len(ids)] = torch.tensor(ids)
    first = min(map(len, asked)) - 1  # the place that says the first digit
    with torch.inference_mode():
        chances = model(tokens, logits_to_keep=tokens.shape[1] - first).logits.softmax(-1).double().numpy()
    found = []
    for of, start, ids in zip(chances, map(len, asked), rows, strict=True):
        right = np.prod([of[at - 1 - first, ids[at]] for at in range(start, len(ids))])
        found.append(right * (1 - of[len(ids) - 1 - first, digits].sum()))
    return np.array(found)


def compare(runs: dict[str, dict[int, dict[str, Any]]]) -> dict[str, Any]:
    """Accuracy of every method at the most tokens that all runs took, and how far it is ahead of GRPO there."""
    most = min(run["curve"][-1]["tokens"] for of in runs.values() for run in of.values())
    found = {name: {seed: accuracy_at(run, most) for seed, run in of.items()} for name, of in runs.items()}
    result: dict[str, Any] = {}
    for name, accuracy in found.items():
        result[name] = {"at_equal_tokens": {"seeds": accuracy, **mean_interval(list(accuracy.values()))}}
        if BASE in found and name != BASE:
            ahead = {seed: value - found[BASE][seed] for seed, value in accuracy.items()}
            result[name]["over_grpo"] = {"seeds": ahead, **mean_interval(list(ahead.values()))}
        result[name]["runs"] = runs[name]
    return {"equal_tokens": most, "methods": result}


def accuracy_at(run: dict[str, Any], tokens: float) -> float:
    """Between checkpoints on a straight line."""
    return float(np.interp(tokens, [r["tokens"] for r in run["curve"]], [r["accuracy"] for r in run["curve"]]))


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", default="0,1,2")
    arguments.add_argument("--methods", default=",".join(METHODS))
    arguments.add_argument("--rates", default="", help="learning rates to try instead of the method's own")
    arguments.add_argument("--folder", type=Path, metavar="DIR", help="where results of runs are kept")
    arguments.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", dest="settings")
    options = arguments.parse_args()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    names = options.methods.split(",")
    if unknown := [name for name in names if name not in METHODS]:
        raise SystemExit(f"unknown methods {', '.join(unknown)}; there are {', '.join(METHODS)}")
    also = dict(setting.split("=", 1) for setting in options.settings)
    methods = {name: METHODS[name] | also for name in names}
    if options.rates:
        rates = options.rates.split(",")
        methods = {f"{name}@{rate}": methods[name] | {"learner.lr": rate} for rate in rates for name in names}
    write_prompts(FOLDER)
    runs: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in methods}
    with tempfile.TemporaryDirectory(prefix="gvm-pretrained-") as temporary:
        for seed in seeds:
            for name, settings in methods.items():
                run = runs[name][seed] = train(name, settings, seed, options.folder or Path(temporary))
                curve = ", ".join(f"{row['accuracy']:.3f} after {row['tokens']}" for row in run["curve"])
                say(f"--- {name}, seed {seed}: {curve} tokens; {run['seconds']} s")
    result: dict[str, Any] = {"benchmark": "pretrained", "machine": machine(), "settings": options.settings}
    finish(result | compare(runs), as_json=options.json)


if __name__ == "__main__":
    main()
