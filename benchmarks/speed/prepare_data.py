"""Time from a data file to the stored prompts of a run: `python -m benchmarks.speed.prepare_data --json`.

The rows are short sums in JSON Lines, each with a number as its answer and one of ten labels. Every case runs the
program that a run starts, in a process of its own. `start_cpu_s` is what that takes for 100 rows, nearly all of it for
imports, which `run` and `train` have done before. `cpu_s` is what the rows take beyond it, on all cores.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import tempfile
from itertools import product
from pathlib import Path

import msgspec

from benchmarks.common.report import finish, machine, parser, say
from gvm_stream.common.processes.program import module_command
from gvm_stream.config.file import load_config

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
MODELS = f"{EXAMPLES / 'arithmetic' / 'model'},HuggingFaceTB/SmolLM2-135M-Instruct"


def cpu_seconds(model: str, form: str, rows: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        data, settings, out = (Path(folder, name) for name in ("rows.jsonl", "run.toml", "prompts.msgpack"))
        with data.open("w") as file:
            for row in range(rows):
                a, b = divmod(row, 1000)
                file.write(json.dumps({"prompt": f"{a}+{b}*7=", "answer": str(a + b * 7), "level": row % 10}) + "\n")
        settings.write_text(
            f'model.path = "{model}"\nverifier.kind = "numeric"\nsampling.max_tokens = 8\n'
            f'[data]\ntrain = "{data}"\nformat = "{form}"\nmax_prompt_tokens = 64\n'
        )
        settings.with_suffix(".json").write_bytes(msgspec.json.encode(load_config(settings)))
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        subprocess.run(
            [*module_command("gvm_stream.tasks.data.prepare"), settings.with_suffix(".json"), out], check=True
        )
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--rows", default="100000", help="numbers of rows, with commas")
    options.add_argument("--models", default=MODELS, help="folders or names on the hub, with commas")
    options.add_argument("--formats", default="chat,raw", help="values of data.format, with commas")
    given, cases = options.parse_args(), []
    for model, form in product(given.models.split(","), given.formats.split(",")):
        start = cpu_seconds(model, form, 100)
        for rows in map(int, given.rows.split(",")):
            times = {"cpu_s": round(cpu_seconds(model, form, rows) - start, 1), "start_cpu_s": round(start, 1)}
            cases.append({"model": os.path.basename(model), "format": form, "rows": rows, **times})
            say(str(cases[-1]))
    finish({"machine": machine(), "cases": cases}, as_json=given.json)


if __name__ == "__main__":
    main()
