"""Judge the reference solutions of data sets with the verifier `code`, and with plain Python.

python -m benchmarks.quality.reference_programs --humaneval HumanEval.jsonl.gz --mbpp mbpp.jsonl \\
    --classeval ClassEval_data.json

Plain Python runs the solutions and their tests without a network (`unshare`), but with your files. So give it only data
that you trust.
"""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks.common.report import finish, parser, say
from gvm_stream.config import CodeSection
from gvm_stream.verify.code import CodeGold, verify_code
from gvm_stream.verify.verdict import VerdictScored

PLAIN_PYTHON = ("unshare", "--user", "--net", sys.executable, "-I")
PLAIN_S = 120

Row = dict[str, Any]


class Task(NamedTuple):
    program: str
    gold: CodeGold
    last_line: str = ""
    """What makes plain Python run the tests that the test code only defines."""


def humaneval(row: Row) -> Task:
    gold = CodeGold(asserts=row["test"], entry=row["entry_point"], starter=row["prompt"])
    return Task(row["prompt"] + row["canonical_solution"], gold, f"check({row['entry_point']})")


def mbpp(row: Row) -> Task:
    lines = [*row.get("test_imports", []), row.get("test_setup_code", ""), *row["test_list"]]
    return Task(row["code"], CodeGold(asserts="\n".join(lines)))


def classeval(row: Row) -> Task:
    gold = CodeGold(asserts=row["test"], starter="\n".join(row["import_statement"]))
    return Task(row["solution_code"], gold, "__import__('unittest').main()")


DATA_SETS = {"humaneval": humaneval, "mbpp": mbpp, "classeval": classeval}


def read_rows(path: Path) -> list[Row]:
    text = (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).decode()
    return json.loads(text) if path.suffix == ".json" else [json.loads(line) for line in text.splitlines()]


def in_plain_python(task: Task) -> str:
    with TemporaryDirectory() as folder:
        Path(folder, "task.py").write_text("\n".join([task.program, task.gold.asserts, task.last_line]))
        try:
            ended = subprocess.run([*PLAIN_PYTHON, "task.py"], cwd=folder, capture_output=True, timeout=PLAIN_S)
        except subprocess.TimeoutExpired:
            return "fails"
    return "fails" if ended.returncode else "passes"


def in_the_verifier(task: Task) -> tuple[str, str]:
    """Return the verdict under the default limits, and its reason."""
    verdict = verify_code(task.gold.text(), f"```python\n{task.program}\n```", CodeSection())
    if isinstance(verdict, VerdictScored):
        return "passes" if verdict.reward else "fails", verdict.rule
    return "unscorable", verdict.reason


def compare(name: str, path: Path) -> dict[str, object]:
    plain_counts, our_counts, differences = Counter[str](), Counter[str](), {}
    for row in read_rows(path):
        task = DATA_SETS[name](row)
        plain, (ours, reason) = in_plain_python(task), in_the_verifier(task)
        plain_counts[plain] += 1
        our_counts[ours] += 1
        if (plain == "passes") != (ours == "passes"):
            differences[row["task_id"]] = f"{plain} in plain Python; {reason}"
            say(f"{name} {row['task_id']}: {differences[row['task_id']]}")
    return {"plain Python": plain_counts, "verifier": our_counts, "differences": differences}


def main() -> None:
    command = parser(__doc__)
    for name in DATA_SETS:
        command.add_argument(f"--{name}", type=Path, metavar="FILE", help="the data set as it is published")
    options = command.parse_args()
    paths = {name: path for name in DATA_SETS if (path := getattr(options, name))}
    if not paths:
        command.error(f"name at least one of {', '.join(f'--{name}' for name in DATA_SETS)}")
    subprocess.run([*PLAIN_PYTHON, "-c", ""], check=True)
    finish({name: compare(name, path) for name, path in paths.items()}, as_json=options.json)


if __name__ == "__main__":
    main()
