"""Tokens a second of the arithmetic example beside those of an earlier commit, with that commit's settings.

The two take turns on the same cores, with the same libraries and seeds. It needs a git checkout.

    python -m benchmarks.throughput --json [--against 71eaae2] [--seeds 0,1,2] [--steps 225]
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.report import finish, free_address, machine, parser, say
from gvm_stream.commands.compare.intervals import mean_interval

ROOT = Path(__file__).parents[1]


def run(code: Path, config: Path, seed: int, steps: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        given = [f"run.dir={folder}/run", f"run.seed={seed}", f"run.steps={steps}", f"stream.address={free_address()}"]
        command = [sys.executable, "-m", "gvm_stream", "run", str(config), *(f"--{one}" for one in given)]
        started = time.perf_counter()
        subprocess.run(command, cwd=code, stdout=subprocess.DEVNULL, check=True)
        seconds, report = time.perf_counter() - started, json.loads(Path(folder, "run", "report.json").read_text())
    rate = report["tokens"]["generated"] / report["seconds"]
    return {"tokens_per_second": rate, "wall_seconds": seconds, "accuracy": report["heldout_after"]}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--against", default="71eaae2")
    arguments.add_argument("--seeds", default="0,1,2")
    arguments.add_argument("--steps", type=int, default=225)
    options = arguments.parse_args()
    runs: dict[str, list[dict[str, float]]] = {"earlier": [], "now": []}
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", options.against], cwd=ROOT)
        subprocess.run(["tar", "-xC", folder], input=archive, check=True)
        for code in (folder, ROOT):
            subprocess.run([sys.executable, "-m", "compileall", "-q", "gvm_stream"], cwd=code, check=True)
        for seed in map(int, options.seeds.split(",")):
            for name, code in (("earlier", Path(folder)), ("now", ROOT)):
                runs[name].append(run(code, Path(folder, "examples", "arithmetic.toml"), seed, options.steps))
                say(f"{name}, seed {seed}: {runs[name][-1]}")
    ratios = [now["tokens_per_second"] / old["tokens_per_second"] for old, now in zip(*runs.values(), strict=True)]
    means = {name: {key: mean_interval([one[key] for one in of]) for key in of[0]} for name, of in runs.items()}
    result = {"against": options.against, "ratio": mean_interval(ratios), **means, "runs": runs}
    finish({"benchmark": "throughput", "machine": machine(), **result}, as_json=options.json)


if __name__ == "__main__":
    main()
