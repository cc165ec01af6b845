"""Does a pretrained model learn with the settings of a GPU, through a kill?

`gvm-stream run --example smollm2_lora` (SmolLM2-135M-Instruct, vLLM, bfloat16, LoRA) is killed half-way with SIGKILL,
all its processes at once, and resumed. The held-out accuracy is given twice: as the run has sampled it, and exactly,
from the chance of the right answer under the last adapter as peft loads it.

    python -m benchmarks.lora --json [--seeds 0,1,2]
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.pretrained import MODEL, score
from benchmarks.report import finish, free_address, machine, parser, say
from gvm_stream.commands.arguments import example_file
from gvm_stream.commands.compare.intervals import mean_interval
from gvm_stream.config.file import load_config
from gvm_stream.data.store import load_prompt_set
from tests.support.stream_processes import descendants, gone_within, kill

EXAMPLE = "smollm2_lora"
RUN = [sys.executable, "-m", "gvm_stream", "run", "--plain"]


def measure(seed: int, run: Path) -> dict[str, Any]:
    steps, started = load_config(example_file(EXAMPLE)).run.steps, time.monotonic()
    given = [f"--run.seed={seed}", f"--run.dir={run}", f"--stream.address={free_address()}", "--metrics.port=0"]
    with subprocess.Popen([*RUN, "--example", EXAMPLE, *given], stdout=sys.stderr) as process:
        while not (run / "checkpoints" / f"step-{steps // 2:06d}").exists():
            with suppress(subprocess.TimeoutExpired):
                raise SystemExit(f"the run ended before it was killed, with status {process.wait(1)}")
        processes = [process.pid, *descendants(process.pid)]
        for pid in processes:
            kill(pid)
    assert not gone_within(processes, 30)
    subprocess.run([*RUN, "--resume", str(run)], stdout=sys.stderr, check=True)
    seconds, report = time.monotonic() - started, json.loads((run / "report.json").read_text())
    first, *_, last = report["history"]["evaluations"]
    prompts = load_prompt_set(run / "prompts.msgpack").heldout
    models = (MODEL, str(run / "checkpoints" / f"step-{steps:06d}"))
    return {
        "sampled": [first["accuracy"], last["accuracy"]],
        "standard_errors": [first["standard_error"], last["standard_error"]],
        "exact": [score(model, prompts)["accuracy"] for model in models],
        "tokens": report["tokens"]["generated"] - report["tokens"]["evaluation"],
        "seconds": round(seconds),
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", default="0,1,2")
    options = arguments.parse_args()
    runs = {}
    for seed in map(int, options.seeds.split(",")):
        with tempfile.TemporaryDirectory(prefix="gvm-lora-") as folder:
            runs[seed] = measure(seed, Path(folder) / "run")
        say(f"--- seed {seed}: {runs[seed]}")
    gains = {
        kind: mean_interval([run[kind][1] - run[kind][0] for run in runs.values()]) for kind in ("sampled", "exact")
    }
    finish({"benchmark": "lora", "machine": machine(), "gain": gains, "runs": runs}, as_json=options.json)


if __name__ == "__main__":
    main()
