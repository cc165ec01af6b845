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
from gvm_stream.config.dotted_keys import defaults, dotted, implied_keys, nested, values_of
from gvm_stream.config.file import load_config, parse_config, written
from gvm_stream.config.overrides import Overrides
from gvm_stream.errors import ConfigError, GvmStreamError, StreamError, plain
from gvm_stream.program import importing
from gvm_stream.runner.run import check_address
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.wording import PYTHON_CALL

METHOD = (
    *("allocation.", "sampling.", "learner.advantage", "learner.loss", "learner.aggregate", "learner.kl_"),
    *("learner.lr", "learner.schedule", "learner.warmup_steps", "learner.mini_batches"),
)
"""Prefixes of the keys that say how a run learns, and not how it fits on a machine."""


def new_config(keys: Mapping[str, object], inputs: InputFiles) -> Config:
    """Decide what the call leaves open, and write the result with its reasons to run.toml."""
    file, draft = inputs.folder / "run.toml", _draft(keys, inputs)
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
        config = load_config(inputs.folder / "run.toml", Overrides(decided | files, PYTHON_CALL))
        method = {key: value for key, value in stored.items() if key.startswith(METHOD) and key not in named}
        return _keeping(method, config, kept | _last_keys(keys, before, match.changed), inputs)
    usual = {**defaults(), **implied_keys(keys)}
    reset = {key: usual[key] for key in (*LENGTH, *before) if key.startswith(INCIDENTAL) and key in usual}
    return load_config(folder, Overrides({**reset, **keys, **files}, PYTHON_CALL))


def _draft(keys: Mapping[str, object], inputs: InputFiles) -> Draft:
    others = dict(keys)
    model, data = str(others.pop("model.path")), str(others.pop("data.train"))
    with importing():
        return decide(model, data, Overrides(others, PYTHON_CALL), out=inputs.folder / "run.toml")


def _last_keys(keys: Mapping[str, object], before: Mapping[str, object], changed: list[str]) -> dict[str, object]:
    """Return the `keys` of a call with its changes undone. It keeps its own files and `INCIDENTAL` keys."""
    same = {key: value for key, value in keys.items() if not any(f"{one}.".startswith(f"{key}.") for one in changed)}
    covered = (*INCIDENTAL, *(f"{key}." for key in same))
    return same | {key: value for key, value in before.items() if not f"{key}.".startswith(covered)}


def _keeping(stored: Mapping[str, object], config: Config, last: Mapping[str, object], inputs: InputFiles) -> Config:
    """Return `config` with the `stored` values of the keys that do not follow from the changes of the call.

    A key follows from them if today's decision differs from that for the keys of the `last` call. Other differences
    from `stored` come from a new release or another length of the run.
    """
    values = dotted(msgspec.json.decode(written(config, for_all_hosts=True)))
    if not (differing := [key for key, value in stored.items() if values[key] != value]):
        return config
    try:
        unchanged = values_of(_draft(last, inputs).config())
    except GvmStreamError:  # the changes are needed to go on at all
        return config
    values |= {key: stored[key] for key in differing if unchanged[key] == values[key]}
    return parse_config(nested(values), "the keys of the run and the call", with_recipe=False)


def on_free_port(config: Config) -> Config:
    """Move the run to a free port, since another notebook may have a run on the usual port."""
    try:
        check_address(config.stream)
    except (ConfigError, StreamError):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            stream = msgspec.structs.replace(config.stream, address=f"tcp://127.0.0.1:{probe.getsockname()[1]}")
        return msgspec.structs.replace(config, stream=stream)
    return config
