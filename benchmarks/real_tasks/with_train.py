"""One call of `gvm_stream.train`: `python -m benchmarks.real_tasks.with_train FOLDER TASK OUTPUT_DIR KEYS`.

KEYS is a JSON object with keys of the configuration, and perhaps the number of training `rows`. All other keys are
those that `train` decides on.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from pathlib import Path

import gvm_stream
from benchmarks.real_tasks.tasks import MODEL, WORK


def main(folder: str, name: str, output_dir: str, keys: str) -> None:
    task = WORK[name]
    rows, heldout = task.rows(Path(folder))
    config = {"sampling.max_tokens": task.max_tokens, "eval.every_steps": 0, "eval.samples": 1, "metrics.port": 0}
    config |= json.loads(keys)
    model = config.pop("model.path", MODEL)
    rows = rows[: config.pop("rows", None)]
    with suppress(KeyboardInterrupt):  # by which a run without an end is stopped
        gvm_stream.train(model, rows, task.reward, eval_data=heldout[:128], output_dir=output_dir, config=config)


if __name__ == "__main__":
    main(*sys.argv[1:])
