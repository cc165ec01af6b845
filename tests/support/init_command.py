"""`gvm-stream init` on a small table."""

import csv

from gvm_stream.commands import cli
from tests.support import ROOT

MODEL = ROOT / "examples" / "arithmetic" / "model"


def table(path, columns, rows):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([columns, *rows])
    return path


def init(folder, data, *arguments):
    """Return the exit status and the file that was written."""
    out = folder / "run.toml"
    status = cli.main(["init", "--model", str(MODEL), "--data", str(data), "--out", str(out), *arguments])
    return status, out
