"""The CPU time of short runs of the default and of TRL, with the keys of their race. Run it without a GPU.

OMP_NUM_THREADS=1 python -m benchmarks.quality.long_races.cpu_rates > benchmarks/results/cpu_rates.jsonl
"""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.quality.long_races.measure import measure
from benchmarks.quality.long_races.savings import AS_ON_A_CPU, TASK, TRL_RATES, TUNING_SEED
from benchmarks.quality.long_races.tasks import TASKS
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.common.forks.client import wait_for_imports
from gvm_stream.forks.owner import WITH_PROCESSORS, fork_server

TRL_TOKENS = 7_000
"""Enough for four steps, which take TRL about as long as the default's smaller budget takes."""


def main() -> None:
    _, trl = AS_ON_A_CPU.trl(TRL_RATES[1])
    trials = Trial(TASK, TUNING_SEED, TRL_TOKENS, trl), Trial(TASK, TUNING_SEED, *AS_ON_A_CPU.default()[0])
    with fork_server(modules=WITH_PROCESSORS) as server:  # so that no run is charged for imports
        wait_for_imports(server)
        for trial in trials:
            with TemporaryDirectory() as folder:
                rows = TASKS[TASK].splits(Path(folder)).train
                spent = measure(trial, Path(TASKS[TASK].model), rows, Path(folder))
            print(json.dumps({"trial": str(trial)} | spent), flush=True)


if __name__ == "__main__":
    main()
