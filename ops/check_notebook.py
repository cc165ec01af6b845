"""Execute examples/smollm2.ipynb in a temporary folder, and check that the model learns: `make test-notebook`.

The cells run in a Jupyter kernel of this Python. The model is downloaded from the Hugging Face hub unless it is cached.
"""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

NOTEBOOK = Path(__file__).parents[1] / "examples" / "smollm2.ipynb"
CELL_TIMEOUT_S = 1800
CHECK = """
assert result.report["outcome"] == "finished", result.report["reason"]
assert (result.run_dir / "report.html").is_file(), "the run has no report"
assert result.accuracy_after >= result.accuracy_before + 0.2, "the held-out accuracy rose by less than 0.2"
assert abs(sum(rewards) / len(rewards) - result.greedy_accuracy_after) <= 0.03, "the export is not what was evaluated"
"""
"""A last cell, which sees the variables of the notebook."""


def execute(cells: dict[str, str], folder: str) -> None:
    """Run the cells in order and show their output. Exit with the name of the first one that fails."""
    # A kernel that the user has installed as "python3" may belong to another environment.
    kernels = KernelSpecManager(kernel_dirs=[])
    manager = KernelManager(kernel_spec_manager=kernels, transport="ipc", ip=f"{folder}/kernel")
    manager.start_kernel(cwd=folder)
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=120)
        for name, code in cells.items():
            reply = client.execute_interactive(code, allow_stdin=False, timeout=CELL_TIMEOUT_S)["content"]
            if reply["status"] != "ok":
                raise SystemExit(f"{NOTEBOOK.name}, cell {name}: {reply.get('ename')}: {reply.get('evalue')}")
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


def main() -> None:
    cells = [cell for cell in json.loads(NOTEBOOK.read_bytes())["cells"] if cell["cell_type"] == "code"]
    if any(cell["outputs"] for cell in cells):
        raise SystemExit(f"{NOTEBOOK.name} has stored outputs; clear them")
    with TemporaryDirectory(prefix="gvm-notebook-") as folder:
        execute({cell["id"]: "".join(cell["source"]) for cell in cells} | {"check": CHECK}, folder)
    print(f"{NOTEBOOK.name}: the model learns, and transformers loads the export")


if __name__ == "__main__":
    main()
