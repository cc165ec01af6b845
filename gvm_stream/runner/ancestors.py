"""Finds the prepared prompts of the runs that a model has come from."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gvm_stream.broker.resume.allowed_changes import read_config
from gvm_stream.broker.resume.more_data import PROMPTS
from gvm_stream.common.kept_models import INPUTS, kept_model, kept_prompts
from gvm_stream.errors import ModelError
from gvm_stream.models.files import base_of, is_adapter
from gvm_stream.models.in_runs import runs_above


def prompt_files(source: str) -> list[Path]:
    """Return the files with the prompts of the run that has trained the model at `source`, and of its ancestors."""
    return list(dict.fromkeys(_files(source, set())))


def _files(source: str, visited: set[Path]) -> Iterator[Path]:
    if not os.path.isdir(source) or (folder := Path(source).resolve()) in visited:
        return
    visited.add(folder)
    yield from kept_prompts(folder)
    for run in runs_above(source):
        if folder.is_relative_to(run / INPUTS):  # the run was given this model
            continue
        if (run / PROMPTS).is_file():
            yield run / PROMPTS
        if config := read_config(run / "config.json") or read_config(run / "allocator" / "config.json", run):
            yield from _files(kept_model(run, config.model.path), visited)
    if is_adapter(source):
        with suppress(ModelError):  # loading the model says so
            yield from _files(base_of(source, download=False), visited)
