"""How programs begin and end."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import atexit, logging, sys
from gvm_stream.common.processes.program import run_program

class Costly:
    def __del__(self):
        print("freed", flush=True)

def main():
    global costly
    costly = Costly()
    atexit.register(print, "cleaned up")
    print("working")
    {end}

sys.exit(run_program(main))
"""


@pytest.mark.parametrize(
    ("end", "status", "printed"),
    [
        ("return 3", 3, ["working", "cleaned up"]),
        ("sys.exit(4)", 4, ["working", "cleaned up", "freed"]),
        ("raise ValueError('no')", 1, ["working", "cleaned up", "freed"]),
    ],
)
def test_a_program_that_is_done_cleans_up_but_frees_no_objects(end: str, status: int, printed: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(end=end)], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == status, done.stderr
    assert done.stdout.splitlines() == printed
    assert ("ValueError: no" in done.stderr) == ("ValueError" in end)


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_program_and_its_children_work_with_closed_standard_streams(closed: str, tmp_path: Path) -> None:
    """And a file that it opens has only its own content."""
    end = f"""with open({str(tmp_path / "file")!r}, "w") as file:
        print("printed")
        sys.stderr.write("said")
        child = subprocess.run([sys.executable, "-c", "import sys; print(1); sys.stdin.read(); sys.stderr.write('2')"])
        file.write("content")
    return child.returncode + 3"""
    program = "import subprocess" + PROGRAM.format(end=end)
    command = f'"$0" -c "$1" </dev/null {closed}'
    done = subprocess.run(["sh", "-c", command, sys.executable, program], timeout=60, check=False)
    assert done.returncode == 3
    assert (tmp_path / "file").read_text() == "content"
