"""How many generated tokens does a held-out accuracy cost? Real runs through the whole stream, method by method.

Every method gets the same model, prompts and seeds; learning rates were tuned for either family of methods (`--rates`).
Tokens to an accuracy and their intervals are those of `gvm-stream compare`. Times do not matter here, so several runs
share the machine; with `--folder` finished runs are kept, and a benchmark that was interrupted goes on.

    python -m benchmarks.frontier --json [--task arithmetic|letters] [--seeds 0,1,2,3,4] [--methods NAMES]
        [--rates 1e-4,2e-4] [--set KEY=VALUE ...] [--jobs 3] [--folder DIR] [--plot FILE]
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.report import finish, free_address, machine, parser, say
from gvm_stream.commands.compare.curves import LearningCurve, cost_ratio
from gvm_stream.commands.compare.intervals import mean_interval

ONE_EACH = {
    "run.steps": 200,
    "allocation.policy": "uniform",
    "allocation.coefficient": "raft",
    "allocation.prompts_per_step": 64,
    "allocation.rollouts_per_prompt": 1,
    "allocation.min_rollouts": 1,
    "allocation.shadow_uniform": 0,
    "allocation.max_lag": 2,
    "learner.advantage": "raft",
    "learner.loss": "pg",
    "learner.aggregate": "token_mean",
    "learner.optimizer": "adamw",
    "learner.mini_batches": 16,
    "learner.lr": 7e-5,
    "learner.measure_every": 0,
    "eval.every_steps": 15,
    "eval.curve_samples": 1,
    "eval.samples": 4,
}
"""One rollout a prompt, accepted ones only, sixteen small steps a batch."""
GROUPS = {"allocation.coefficient": "rloo", "allocation.min_rollouts": 2, "learner.advantage": "grpo"}
GRPO = GROUPS | {
    "run.steps": 300,
    "allocation.prompts_per_step": 16,
    "allocation.rollouts_per_prompt": 4,
    "learner.mini_batches": 8,
    "learner.lr": 1e-4,
}
"""The best of those that were tried: 2 and 4 rollouts, 8 and 16 steps a batch, rates from 4e-5 to 2e-4."""
COCHRAN = {
    "allocation.policy": "cochran",
    "allocation.coefficient": "reinforce",
    "allocation.prompts_per_step": 8,
    "allocation.rollouts_per_prompt": 8,
    "learner.advantage": "allocated",
}
METHODS: dict[str, dict[str, Any]] = {
    "groups_of_8": {
        **GROUPS,
        "run.steps": 130,
        "allocation.policy": "neyman",
        "allocation.prompts_per_step": 32,
        "allocation.rollouts_per_prompt": 8,
        "allocation.shadow_uniform": 0.05,
        "allocation.max_lag": 1,
        "learner.advantage": "allocated",
        "learner.mini_batches": 1,
        "learner.lr": 3e-4,
        "eval.every_steps": 5,
    },
    "grpo": GRPO,
    "grpo_of_2": GRPO | {"allocation.prompts_per_step": 32, "allocation.rollouts_per_prompt": 2},
    "grpo_in_16": GRPO | {"learner.mini_batches": 16},
    "one_each": {},
    "cochran": COCHRAN,
    "cochran_not_alike": COCHRAN | {"allocation.options": "{alike=false}"},
    "four_each": {"allocation.prompts_per_step": 16, "allocation.rollouts_per_prompt": 4},
    "one_step": {"learner.mini_batches": 1, "learner.lr": 3e-4},
    "failures_as_well": {"learner.advantage_options": "{failed=1.0}"},
    "failures_a_little": {"learner.advantage_options": "{failed=0.15}"},
    "lag_1": {"allocation.max_lag": 1},
    "lag_4": {"allocation.max_lag": 4},
    "muon": {"learner.optimizer": "muon", "learner.muon_lr": 2.5e-4, "learner.lr": 3e-4, "learner.mini_batches": 8},
}
"""What a method changes of `ONE_EACH`. `cochran` is told to give eight
rollouts to each of eight prompts, and decides for itself how many prompts share them."""
COMPARED = ("groups_of_8", "grpo", "one_each", "cochran", "four_each", "one_step")
BASES = ("groups_of_8", "grpo")
FEW_PROMPTS = Path(__file__).parents[1] / "examples" / "arithmetic" / "train.jsonl"
"""1,024 of them, so that every method meets them more than once."""


def train(config: Path, name: str, settings: dict[str, Any], seed: int, folder: Path) -> dict[str, Any]:
    """One run; what its report says. Takes the one in `folder`, if it was finished there."""
    run = folder / f"{config.parent.name}-{name}-{seed}"
    report = run / "report.json"
    if not report.exists():
        prompts = {"data.train": FEW_PROMPTS} if config.name == "arithmetic.toml" else {}
        fixed = {"run.seed": seed, "run.dir": run, "stream.address": free_address(), "metrics.port": 0}
        command = [sys.executable, "-m", "gvm_stream", "run", str(config), "--plain"]
        command += [f"--{key}={value}" for key, value in (prompts | ONE_EACH | settings | fixed).items()]
        done = subprocess.run(command, stdout=subprocess.DEVNULL, check=False)
        if done.returncode:
            raise SystemExit(f"{' '.join(command)} ended with status {done.returncode}")
    content: dict[str, Any] = json.loads(report.read_text())
    return content


def summary(report: dict[str, Any]) -> dict[str, Any]:
    evaluations = report["history"]["evaluations"]
    steps = report["history"]["steps"]
    return {
        "tokens": [row["generated"] - row["evaluation"] for row in evaluations],
        "accuracy": [round(row["accuracy"], 4) for row in evaluations],
        "samples": [row["samples"] for row in evaluations],
        "pass_at_k": evaluations[-1]["pass_at_k"],
        "entropy": round(float(np.mean([row["stats"]["entropy"] for row in steps[-10:]])), 4),
        "trained_tokens": report["tokens"]["trained"],
        "seconds": report["seconds"],
        "seconds_at": [row["seconds"] for row in evaluations],
    }


def curve(run: dict[str, Any]) -> LearningCurve:
    return LearningCurve(run["tokens"], run["accuracy"], run["samples"])


def compare(
    runs: dict[str, dict[int, dict[str, Any]]], targets: Sequence[float], most: float, bases: Sequence[str] = BASES
) -> dict[str, Any]:
    """Of each method the tokens to every target, its accuracy after `most` tokens, and how many times fewer tokens it
    takes than the bases."""
    result: dict[str, Any] = {}
    curves = {method: {seed: curve(run) for seed, run in of.items()} for method, of in runs.items()}
    for method, of in runs.items():
        row: dict[str, Any] = {
            "accuracy_at_equal_tokens": mean_interval([curve(run).accuracy_at(most) for run in of.values()]),
            "pass_at_k": {
                k: mean_interval([run["pass_at_k"][k] for run in of.values()])
                for k in next(iter(of.values()))["pass_at_k"]
            },
            "entropy": mean_interval([run["entropy"] for run in of.values()]),
            "tokens_to": {},
            "fewer_than": {},
        }
        for target in targets:
            found = {seed: curve(run).cost_to(target) for seed, run in of.items()}
            reached = [tokens for tokens in found.values() if tokens is not None]
            row["tokens_to"][str(target)] = {
                "seeds": found,
                "reached": len(reached),
                **(mean_interval(reached) if len(reached) == len(found) else {}),
            }
            for base in bases:
                if base in runs and base != method:
                    row["fewer_than"].setdefault(base, {})[str(target)] = cost_ratio(
                        curves[base], curves[method], target
                    )
        result[method] = row | {"runs": of}
    return result


def plot(runs: dict[str, dict[int, dict[str, Any]]], path: Path) -> None:
    """Mean over seeds of held-out accuracy by training tokens."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "frontier"}):
        figure = Figure(figsize=(8, 4), layout="constrained")
        axes = figure.subplots()
        for method, of in runs.items():
            tokens = np.linspace(0, min(run["tokens"][-1] for run in of.values()), 60)
            mean = np.mean([np.interp(tokens, run["tokens"], run["accuracy"]) for run in of.values()], axis=0)
            axes.plot(tokens / 1e3, mean, label=method)
        axes.set(xlabel="thousand tokens generated for training", ylabel="held-out accuracy")
        axes.legend(frameon=False, fontsize=8)
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--task", choices=("arithmetic", "letters"), default="arithmetic")
    arguments.add_argument("--seeds", default="0,1,2,3,4")
    arguments.add_argument("--methods", default=",".join(COMPARED))
    arguments.add_argument("--rates", default="", help="learning rates to try instead of the method's own")
    arguments.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", dest="settings")
    arguments.add_argument("--jobs", type=int, default=3, help="runs at a time")
    arguments.add_argument("--folder", type=Path, metavar="DIR", help="where runs are kept")
    arguments.add_argument("--plot", type=Path, metavar="FILE")
    options = arguments.parse_args()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    names = options.methods.split(",")
    if unknown := [name for name in names if name not in METHODS]:
        raise SystemExit(f"unknown methods {', '.join(unknown)}; there are {', '.join(METHODS)}")
    methods = {name: METHODS[name] for name in names}
    if options.rates:
        rates = options.rates.split(",")
        methods = {f"{name}@{rate}": METHODS[name] | {"learner.lr": rate} for name in names for rate in rates}
    if given := dict(setting.split("=", 1) for setting in options.settings):
        methods = {f"{name}@{','.join(options.settings)}": of | given for name, of in methods.items()}
    runs: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in methods}
    with tempfile.TemporaryDirectory(prefix="gvm-frontier-") as temporary:
        folder = options.folder or Path(temporary)
        config, targets = task(options.task, folder)
        with ThreadPoolExecutor(options.jobs) as pool:
            begun = {
                (name, seed): pool.submit(train, config, name, settings, seed, folder)
                for seed in seeds
                for name, settings in methods.items()
            }
            for (name, seed), run in begun.items():
                runs[name][seed] = summary(run.result())
                say(f"{name}, seed {seed}: {runs[name][seed]['accuracy'][-1]:.3f}")
    fewest = min(run["tokens"][-1] for of in runs.values() for run in of.values())
    result: dict[str, Any] = {"benchmark": "frontier", "task": options.task, "machine": machine()}
    result |= {"equal_tokens": fewest, "methods": compare(runs, targets, fewest)}
    if options.plot is not None:
        plot(runs, options.plot)
    finish(result, as_json=options.json)


def task(name: str, folder: Path) -> tuple[Path, tuple[float, ...]]:
    """Configuration file, and the accuracies that are looked at."""
    if name == "arithmetic":
        return Path(__file__).parents[1] / "examples" / "arithmetic.toml", (0.5, 0.58, 0.65)
    from benchmarks.sorting_task.make import make

    place = folder / "letters"
    if not (place / "run.toml").exists():
        make(place)
    return place / "run.toml", (0.7, 0.8, 0.9)


if __name__ == "__main__":
    main()
