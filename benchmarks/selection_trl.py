"""TRL's GRPOTrainer on the mixed pool, alone and with policy `elimination`, after equally many generated tokens.

python -m benchmarks.selection_trl --json [--seeds 0,1,2,3,4] [--tokens 200000] [--lr 3e-4]
"""

from __future__ import annotations

import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from benchmarks.pools import write_pool
from benchmarks.report import finish, machine, parser
from examples.trl_grpo import train
from gvm_stream.commands.compare.intervals import mean_interval

WAYS = {"alone": "TRL alone, groups of 8", "elimination": "groups of 8 for the prompts that elimination selects"}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", default="0,1,2,3,4")
    arguments.add_argument("--tokens", type=int, default=200_000)
    arguments.add_argument("--lr", type=float, default=3e-4)
    options = arguments.parse_args()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(2, get_context("spawn")) as pool:
        given = options.tokens, 300, write_pool("mixed", Path(folder)), options.lr
        begun = {name: [pool.submit(train, way, seed, *given) for seed in seeds] for name, way in WAYS.items()}
        runs = {name: [future.result()[1] for future in futures] for name, futures in begun.items()}
    runs["ahead"] = [ours - alone for alone, ours in zip(*runs.values(), strict=True)]
    result = {name: {**mean_interval(values), "seeds": values} for name, values in runs.items()}
    head = {"benchmark": "selection_trl", "machine": machine(), "tokens": options.tokens, "lr": options.lr}
    finish(head | result, as_json=options.json)


if __name__ == "__main__":
    main()
