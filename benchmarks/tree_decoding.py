"""CPU seconds and memory of the transformers engine on one thread, beside those of the release in the checkout OLDER.

    python -m benchmarks.tree_decoding FOLDER OLDER TASK CHECKPOINT --json

Both sample for held-out prompts of a task of `real_tasks`, in turns, with a checkpoint that was trained on it. Single
rollouts share no response. The seconds of decoding are those without prefill, for a generated token.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.report import finish, machine, parser, say

SLOTS, TURNS = 256, 3
"""At most. Further rollouts wait for a slot, as in a busy producer."""


def serve(folder: str, task: str, checkpoint: str, slots: str) -> None:
    """Answer each input line (first prompt, prompts, group size) with a line of figures. Both releases run it."""
    from gvm_stream.unmatched import hide_unmatched

    hide_unmatched()
    from benchmarks.real_tasks.judge import Rows
    from benchmarks.real_tasks.tasks import TASKS
    from gvm_stream.producers.engines.transformers.engine import TransformersEngine
    from gvm_stream.system import keep_freed_memory

    keep_freed_memory(256 << 20)
    found: Counter[str] = Counter()

    def timed(name: str, work: Callable[[], object]) -> None:
        started = time.process_time()
        work()
        found[name] += time.process_time() - started

    class Timed(TransformersEngine):
        def _decode(self) -> None:
            timed("decoding", super()._decode)

    rows = Rows(TASKS[task], TASKS[task].rows(Path(folder))[1][:400], checkpoint)
    engine = Timed(**rows.engine_arguments(int(slots), seed=0))
    for line in sys.stdin:
        first, prompts, size = map(int, line.split())
        for number in range(prompts * size):
            engine.submit(rows.request(number, first + number // size))
        while engine.has_work():
            timed("all", engine.step)
        tokens, peak = engine.generated_tokens, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
        counts = {"generated": tokens, "computed": getattr(engine, "decoded_tokens", tokens), "peak_mb": peak}
        print(json.dumps({**found, **counts}), flush=True)


def compare(older: Path, arguments: list[str], prompts: int, size: int, turns: int) -> dict[str, object]:
    command, pipe = [sys.executable, "-P", __file__, "serve", *arguments], subprocess.PIPE
    with ExitStack() as stack:
        workers, found = {}, {}
        for name, checkout in {"older": older.resolve(), "now": Path(__file__).parents[1]}.items():
            variables = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "THP_MEM_ALLOC_ENABLE": "1"}
            workers[name] = stack.enter_context(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=variables)
            )
        for turn in range(turns):
            for name, worker in workers.items():
                print(turn * prompts, prompts, size, file=worker.stdin, flush=True)
                found[name] = json.loads(worker.stdout.readline())
    old, new = found.values()
    faster = {part: old[part] / old["generated"] / (new[part] / new["generated"]) for part in ("decoding", "all")}
    return {"times_faster": faster, **found}


def main() -> None:
    arguments = parser(__doc__)
    for name in ("folder", "older", "task", "checkpoint"):
        arguments.add_argument(name)
    arguments.add_argument(
        "--cases", nargs="+", default=["96x8", "32x8", "8x8", "32x1"], help="prompts x rollouts at a time"
    )
    arguments.add_argument("--prompts", type=int, default=96, help="of a case, at most")
    options, cases = arguments.parse_args(), {}
    for case in options.cases:
        prompts, size = map(int, case.split("x"))
        given = [options.folder, options.task, options.checkpoint, str(min(prompts * size, SLOTS))]
        cases[case] = compare(Path(options.older), given, prompts, size, min(max(options.prompts // prompts, 1), TURNS))
        say(f"{case}: {cases[case]}")
    finish(
        {"benchmark": "tree_decoding", "machine": machine(), "task": options.task, "cases": cases}, as_json=options.json
    )


if __name__ == "__main__":
    serve(*sys.argv[2:]) if sys.argv[1:2] == ["serve"] else main()
