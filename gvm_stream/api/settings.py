"""Makes the `Config` of a call from the keys that it gives, for a new run or for one that it resumes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Mapping

import msgspec

from gvm_stream.api.calls import (
    CODE,
    INCIDENTAL,
    LENGTH,
    OF_FILE,
    Match,
    kept_evaluation,
)
from gvm_stream.api.staging import InputFiles
from gvm_stream.broker.resuming import FIXED, SPOOL
from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import defaults, implied_keys, values_of
from gvm_stream.config.file import load_config
from gvm_stream.config.overrides import Overrides
from gvm_stream.errors import ConfigError, StreamError, plain
from gvm_stream.program import importing
from gvm_stream.runner.run import check_address
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.wording import PYTHON_CALL


def new_config(keys: Mapping[str, object], inputs: InputFiles) -> Config:
    """Decide what the call leaves open, and write the result with its reasons to run.toml."""
    file, others = inputs.folder / "run.toml", dict(keys)
    model, data = str(others.pop("model.path")), str(others.pop("data.train"))
    with importing():
        draft = decide(model, data, Overrides(others, PYTHON_CALL), out=file)
    sys.stdout.writelines(f"{plain(note)}\n" for note in draft.notes)
    inputs.write(file.name, draft.text().encode())
    return load_config(file)


def resumed_config(keys: Mapping[str, object], match: Match, inputs: InputFiles) -> Config:
    """Return the configuration with which a run goes on. What the last call gave and this one does not is gone."""
    folder, before = match.folder, match.before.keys if match.before else {}
    stored = values_of(load_config(folder))
    if not (folder / SPOOL).exists():
        return new_config(keys, inputs)
    # A data file may have moved. Its content is the same, and the run has its prompts.
    files = {key: stored[key] for key in ("data.train", "data.heldout") if before.get(key, "").startswith(OF_FILE)}
    if match.before and {*match.changed} - {CODE}:
        named = tuple(key for key in stored if any(f"{one}.".startswith(f"{key}.") for one in (*before, *keys)))
        decided = {key: value for key, value in stored.items() if key.startswith(FIXED) and key not in named}
        kept = {key: stored[key] for key in ("learner.lora_rank", "data.images")}  # whatever would fit here
        new_config({**kept, **kept_evaluation(stored, before), **keys}, inputs)
        return load_config(inputs.folder / "run.toml", Overrides(decided | files, PYTHON_CALL))
    usual = {**defaults(), **implied_keys(keys)}
    reset = {key: usual[key] for key in (*LENGTH, *before) if key.startswith(INCIDENTAL) and key in usual}
    return load_config(folder, Overrides({**reset, **keys, **files}, PYTHON_CALL))


def on_free_port(config: Config) -> Config:
    """Move the run to a free port, since another notebook may have a run on the usual port."""
    try:
        check_address(config.stream)
    except (ConfigError, StreamError):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            stream = msgspec.structs.replace(config.stream, address=f"tcp://127.0.0.1:{probe.getsockname()[1]}")
        return msgspec.structs.replace(config, stream=stream)
    return config
