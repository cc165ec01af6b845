"""Adds the rows that the data of a run have gained to its prepared prompts, before its allocator starts."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from gvm_stream.broker.fingerprints.run import changed_data_files, data_checksums, expect_prompts, unknown_data_files
from gvm_stream.broker.resume.allowed_changes import GROWING, SPOOL, changes, new_run_advice, read_config
from gvm_stream.broker.resume.preparation import run_preparation
from gvm_stream.broker.storage.sqlite_spool import batches_in
from gvm_stream.common.files import write_atomically
from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.file import written
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.data.added_rows import extended
from gvm_stream.tasks.data.prompt_store import describe_bad_rows, load_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet

PROMPTS = "prompts.msgpack"


class RowsChangedError(ConfigError):
    """The data of a resume are not those of the run with further rows."""

    cause = ""


class MoreData(NamedTuple):
    prompts: PromptSet
    """All prompts of the run from now on."""
    added: int
    checksums: dict[str, str]
    """Those that the data files had before they were read."""
    notices: list[str]

    def save(self, config: Config, folder: Path) -> None:
        """Store the prompts. The allocator adds to its state those that it lacks."""
        content = msgpack.encode(self.prompts)
        expect_prompts(config, folder, content, self.checksums)
        write_atomically(folder / PROMPTS, content)


def require_comparable_rows(config: Config, folder: Path) -> None:
    """Raise RowsChangedError for the changes of data files that are refused without reading their rows."""
    files = changed_data_files(config, folder) if batches_in(folder / SPOOL) is not None else {}
    training = _training_paths(config).values()
    if of_heldout := {key: path for key, path in files.items() if path not in training}:
        raise _refusal(config, folder, of_heldout, "a run keeps its held-out rows")
    if files and not (folder / PROMPTS).exists():
        raise _refusal(config, folder, files, f"it has no {PROMPTS} to compare them with")


def more_data(config: Config, folder: Path) -> MoreData | None:
    """Return the prompts with which the run in `folder` goes on, or None if its data need not be read again.
    Raise RowsChangedError if rows are changed or gone."""
    require_comparable_rows(config, folder)
    if batches_in(folder / SPOOL) is None or not (folder / PROMPTS).exists():
        return None
    before = read_config(folder / "config.json") or config
    files, paths = changed_data_files(config, folder), _training_paths(config)
    certain = files or changes(before, config).keys() & GROWING
    if not (certain or unknown_data_files(config, folder).keys() & paths.keys()):
        return None
    checksums, stored = data_checksums(config), load_prompt_set(folder / PROMPTS)
    try:
        prompts = extended(stored, _all_training_rows(config, folder), config.data)
    except DataError as error:
        if not certain:  # an earlier release may have read the same rows otherwise, and the resume warns of that
            return None
        raise _refusal(config, folder, files or paths, error.args[0]) from error
    return MoreData(prompts, len(prompts.train) - len(stored.train), checksums, _notices(stored, prompts))


def add_rows(config: Config, folder: Path) -> list[str]:
    """Store `more_data` if there is any, and return texts on what has changed."""
    if (more := more_data(config, folder)) is None:
        return []
    more.save(config, folder)
    return more.notices


def _training_paths(config: Config) -> dict[str, str]:
    return {source.key: source.data.train for source in prompt_sources(config.data, "train")}


def _all_training_rows(config: Config, folder: Path) -> PromptSet:
    """Prepare the training rows without holding any out. Their images go to the run's store."""
    data = replace(config.data, heldout="", heldout_sets={}, heldout_share=0.0)
    whole = replace(config, data=data, run=replace(config.run, target_accuracy=0.0))
    out = folder / f".{PROMPTS}.{os.getpid()}"
    with TemporaryDirectory(prefix="gvm-stream-") as scratch:
        write_atomically(settings := Path(scratch, "config.json"), written(whole))
        try:
            run_preparation(settings, out)
            return load_prompt_set(out)
        finally:
            out.unlink(missing_ok=True)


def _notices(stored: PromptSet, now: PromptSet) -> list[str]:
    left_out = describe_bad_rows([bad for bad in now.bad_rows if bad.split.startswith("train")])
    sizes = f"the data, with {len(now.train)} training prompts instead of {len(stored.train)}"
    more_left_out = len(now.bad_rows) > len(stored.bad_rows)
    if len(now.train) == len(stored.train) and not more_left_out:
        return []
    return ["; ".join([sizes, *left_out] if more_left_out else [sizes])]


def _refusal(config: Config, folder: Path, files: dict[str, str], cause: str) -> RowsChangedError:
    named = " and ".join(f'{key} = "{path}"' for key, path in files.items())
    error = RowsChangedError(
        f"the rows of {named} have changed since the run in {folder} began: {cause}; a resume can only add training "
        f"rows, so restore the others, or {new_run_advice(config, folder)}"
    )
    error.cause = cause
    return error
