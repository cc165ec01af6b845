"""A hub on loopback that does not answer, and a cache as the hub's client fills it."""

from __future__ import annotations

import shutil
import socket
from contextlib import contextmanager

from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic"
COMMIT = "a" * 40


@contextmanager
def dead_hub(kind):
    """Yield the address of a port that `refuses` connections, or accepts them and is `silent`."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if kind == "silent":
            server.listen(100)
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


def snapshot(cache, kind, name):
    """Return the empty folder for the files of the main branch."""
    root = cache / f"{kind}s--{name.replace('/', '--')}"
    (root / "refs").mkdir(parents=True)
    (root / "refs" / "main").write_text(COMMIT)
    (folder := root / "snapshots" / COMMIT).mkdir(parents=True)
    return folder


def cache_model(cache, name):
    return shutil.copytree(EXAMPLE / "model", snapshot(cache, "model", name), dirs_exist_ok=True)


def cache_rows(cache, name):
    folder, lines = snapshot(cache, "dataset", name), (EXAMPLE / "train.jsonl").read_bytes().splitlines(keepends=True)
    (folder / "train.jsonl").write_bytes(b"".join(lines[:100]))
    (folder / "test.jsonl").write_bytes(b"".join(lines[100:108]))
    return folder
