"""What the allocator saves: policy `elimination` against one rollout for each prompt, through the whole stream.

Both have the learner of the arithmetic example, the same model, prompts and seeds. `benchmarks.pools` describes the
pools, and `gvm-stream compare` how tokens are read off a curve. Times mean something with `--jobs 1`. With `--folder`,
a benchmark that was interrupted goes on.

    python -m benchmarks.selection --json [--pools plain,mixed] [--methods NAMES] [--seeds 0,1,2,3,4]
        [--rates 5e-5,1e-4] [--jobs 2] [--folder DIR]
"""

from __future__ import annotations

import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.frontier import compare, summary, task, train
from benchmarks.pools import write_pool
from benchmarks.report import finish, machine, parser, say


class Pool(NamedTuple):
    task: str
    steps: int
    targets: tuple[float, ...]


POOLS = {
    "plain": Pool("arithmetic", 225, (0.6, 0.65, 0.7)),
    "mixed": Pool("arithmetic", 150, (0.45, 0.5)),
    "wrong_golds": Pool("arithmetic", 150, (0.45, 0.5)),
    "letters": Pool("letters", 90, (0.7, 0.8, 0.9)),
    "letters_mixed": Pool("letters", 90, (0.7, 0.8, 0.9)),
}
MAIN_JOB = {"allocation.coefficient": "reinforce", "allocation.max_lag": 4, "learner.advantage": "allocated"}
ELIMINATION = {"allocation.policy": "elimination", "allocation.shadow_uniform": 0.05}
METHODS: dict[str, dict[str, Any]] = {
    "one_each": {},
    "elimination": ELIMINATION,
    "unbiased": ELIMINATION | {"allocation.options": "{unbiased=true}"},
    "prompt_gdro": {"allocation.policy": "prompt_gdro"},
    "vade": {"allocation.policy": "vade"},
}


def measure(name: str, methods: dict[str, dict[str, Any]], seeds: list[int], jobs: int, folder: Path) -> dict[str, Any]:
    pool = POOLS[name]
    config, _ = task(pool.task, folder)
    common = MAIN_JOB | {"data.train": write_pool(name, folder), "run.steps": pool.steps}
    common["eval.samples"] = 8 if name == "plain" else 2
    runs: dict[str, dict[int, dict[str, Any]]] = {method: {} for method in methods}
    with ThreadPoolExecutor(jobs) as executor:
        begun = {
            (method, seed): executor.submit(train, config, f"{name}-{method}", common | settings, seed, folder)
            for seed in seeds
            for method, settings in methods.items()
        }
        for (method, seed), future in begun.items():
            run = runs[method][seed] = summary(future.result())
            say(f"{name}, {method}, seed {seed}: {run['accuracy'][-1]:.3f} after {run['tokens'][-1]:,} tokens")
    fewest = min(run["tokens"][-1] for of in runs.values() for run in of.values())
    bases = [method for method in methods if method.startswith("one_each")]
    methods = compare(runs, pool.targets, fewest, bases)
    timed = {
        method: {seed: run | {"tokens": run["seconds_at"]} for seed, run in of.items()} for method, of in runs.items()
    }
    for method, row in compare(timed, pool.targets, 0, bases).items():
        methods[method] |= {"seconds_to": row["tokens_to"], "faster_than": row["fewer_than"]}
    return {"equal_tokens": fewest, "methods": methods}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--pools", default=",".join(POOLS))
    arguments.add_argument("--methods", default="one_each,elimination", help=f"of {', '.join(METHODS)}")
    arguments.add_argument("--seeds", default="0,1,2,3,4")
    arguments.add_argument(
        "--rates", default="", help="learning rates to try instead of that of the arithmetic example"
    )
    arguments.add_argument("--jobs", type=int, default=2, help="runs at a time")
    arguments.add_argument("--folder", type=Path, metavar="DIR", help="where runs are kept")
    options = arguments.parse_args()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    methods = {name: METHODS[name] for name in options.methods.split(",")}
    if options.rates:
        rates = options.rates.split(",")
        methods = {f"{name}@{rate}": of | {"learner.lr": rate} for name, of in methods.items() for rate in rates}
    with tempfile.TemporaryDirectory(prefix="gvm-selection-") as temporary:
        folder = (options.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        pools = {name: measure(name, methods, seeds, options.jobs, folder) for name in options.pools.split(",")}
    finish({"benchmark": "selection", "machine": machine(), "pools": pools}, as_json=options.json)


if __name__ == "__main__":
    main()
