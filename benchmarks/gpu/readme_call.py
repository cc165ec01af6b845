"""A call of `train` for twelve batches, with the model and the rows of an example.

python -m benchmarks.gpu.readme_call EXAMPLE.toml RUN_DIRECTORY
"""

from __future__ import annotations

import sys
from pathlib import Path

import pyarrow
import pyarrow.parquet

import gvm_stream
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.rows.source import SourceRows

if __name__ == "__main__":
    config, folder = load_config(Path(sys.argv[1])), Path(sys.argv[2])
    prompts = SourceRows(prompt_sources(config.data, "train")[0], config.verifier, "train", None).prompts().values()
    rows = [{"prompt": one.text, "answer": one.answer.rpartition("####")[2].strip()} for one in prompts]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), data := folder.with_suffix(".parquet"))
    result = gvm_stream.train(config.model.path, data, reward="math", steps=12, output_dir=folder)
    print(result.greedy_accuracy_before, result.greedy_accuracy_after, result.model_path)
