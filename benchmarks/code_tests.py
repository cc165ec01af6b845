"""The time of a verdict of the verifier `code` on 200 tiny tests, against 200 starts of a bare interpreter
(`python -I -S -c pass`), and the time that the check of a gold answer with test code takes.

The verdict includes the start of the sandbox. Both sides take turns, and the ratio is the median of the rounds' ratios.

    python -m benchmarks.code_tests --json [--tests 200] [--rounds 5]
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from typing import Any

from benchmarks.report import finish, machine, parser
from gvm_stream.config import CodeSection
from gvm_stream.verify.code import isolation_works, readable_gold, shared_sandbox, verify_code
from gvm_stream.verify.verdict import VerdictScored


def time_verdict(tests: int) -> float:
    gold = json.dumps({"tests": [{"stdin": f"{n}\n", "stdout": f"{3 * n}\n"} for n in range(tests)]})
    start = time.perf_counter()
    verdict = verify_code(gold, "```python\nprint(3 * int(input()))\n```", CodeSection(wall_s=60.0))
    if not isinstance(verdict, VerdictScored) or verdict.reward != 1:
        raise RuntimeError(f"the right program got {verdict}")
    return time.perf_counter() - start


def time_starts(starts: int) -> float:
    start = time.perf_counter()
    for _ in range(starts):
        subprocess.run([sys.executable, "-I", "-S", "-c", "pass"], check=True)
    return time.perf_counter() - start


def time_golds(rows: int) -> float:
    start = time.perf_counter()
    with shared_sandbox(CodeSection()):
        for n in range(rows):
            if problem := readable_gold(f"assert triple({n}) == {3 * n}"):
                raise RuntimeError(problem)
    return time.perf_counter() - start


def measure(tests: int, rounds: int) -> dict[str, Any]:
    isolated = isolation_works()
    pairs = [(time_verdict(tests), time_starts(tests)) for _ in range(rounds)]
    return {
        "tests": tests,
        "isolated": isolated,
        "verdict_s": statistics.median(verdict for verdict, _ in pairs),
        "bare_starts_s": statistics.median(starts for _, starts in pairs),
        "ratio": statistics.median(verdict / starts for verdict, starts in pairs),
        "golds_per_second": tests / time_golds(tests),
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--tests", type=int, default=200)
    arguments.add_argument("--rounds", type=int, default=5)
    options = arguments.parse_args()
    finish({**machine(), **measure(options.tests, options.rounds)}, as_json=options.json)


if __name__ == "__main__":
    main()
