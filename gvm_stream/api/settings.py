"""Makes the `Config` of a call from the keys that it gives, for a new run or for one that it resumes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from gvm_stream.api.calls import INCIDENTAL, LENGTH, OF_FILE, ROWS, Match
from gvm_stream.api.staging import InputFiles
from gvm_stream.broker.fingerprints.fingerprint import CODE
from gvm_stream.broker.resume.allowed_changes import FIXED, SPOOL
from gvm_stream.common.processes.program import importing
from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import defaults, dotted, implied_keys, nested, values_of
from gvm_stream.config.file import load_config, parse_config, resolve_config, values_for_all_hosts
from gvm_stream.config.origins import KeyOrigin, Origins, read_origins
from gvm_stream.config.overrides import Overrides
from gvm_stream.config.recipes import RECIPES
from gvm_stream.config.resolve import METHOD, merge_stored, with_options
from gvm_stream.config.stream import AUTO
from gvm_stream.config.wording import PYTHON_CALL
from gvm_stream.errors import ConfigError, GvmStreamError
from gvm_stream.learner.checkpoints.retention import LIMIT, MIN_KEPT
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.draft import Draft

PROMPT_LIMIT = "data.max_prompt_tokens"
DECISIONS = "run.toml"
"""The file among the inputs of a run that has each decided key with its reason, as `gvm-stream init` writes it."""


def new_config(keys: Mapping[str, object], inputs: InputFiles, notes: list[str]) -> Config:
    """Decide what the call leaves open, and add to `notes`."""
    return _recorded(_draft(keys, inputs), inputs, notes).final_config()


def _draft(keys: Mapping[str, object], inputs: InputFiles) -> Draft:
    others = dict(keys)
    model, data = str(others.pop("model.path")), str(others.pop("data.train"))
    with importing():
        return decide(model, data, Overrides(others, PYTHON_CALL), out=inputs.folder / DECISIONS)


def _recorded(draft: Draft, inputs: InputFiles, notes: list[str]) -> Draft:
    notes += draft.notes
    inputs.write(DECISIONS, draft.text().encode())
    return draft


def resumed_config(keys: Mapping[str, object], match: Match, inputs: InputFiles, notes: list[str]) -> Config:
    """Return the configuration with which a run continues. What the last call gave and this one does not is gone."""
    folder, before = match.folder, match.before.keys if match.before else {}
    stored = values_of(load_config(folder))
    if not (folder / SPOOL).exists():
        return new_config(keys, inputs, notes)
    # A data file may have moved. Its content is the same, and the run has its prompts.
    files = {key: stored[key] for key in ("data.train", "data.heldout") if before.get(key, "").startswith(OF_FILE)}
    if ROWS in match.changed:
        files = {key: path for key, path in files.items() if key != ROWS} | _room_for_prompts(keys, folder, inputs)
    if not match.before or not {*match.changed} - {CODE, ROWS}:  # nothing has to be decided again
        usual = {**defaults(), **implied_keys(keys)}
        reset = {key: usual[key] for key in (*LENGTH, *before) if key.startswith(INCIDENTAL) and key in usual}
        reset["stream.address"] = AUTO  # unless the call gives one: the last may be in use now
        return load_config(folder, Overrides({**reset, **keys, **files}, PYTHON_CALL))

    name = str(stored["run.recipe"])
    recipe = {"run.recipe": name if name in RECIPES else ""}
    kept = {key: stored[key] for key in ("learner.lora_rank", "data.images")}  # whatever would fit here
    draft = _recorded(_draft({**kept, **_kept_evaluation(stored, before), **keys, **recipe}, inputs), inputs, notes)
    named = {key for key in stored if any(f"{one}.".startswith(f"{key}.") for one in (*before, *keys))}
    fixed = {key: value for key, value in stored.items() if key.startswith(FIXED) and key not in named}
    config = draft.final_config(Overrides(fixed | files, PYTHON_CALL))
    config = _keeping_method(stored, config, keys, kept | _last_keys(keys, before, match.changed) | recipe, inputs)
    return msgspec.structs.replace(config, run=msgspec.structs.replace(config.run, recipe=name))


def _room_for_prompts(keys: Mapping[str, object], folder: Path, inputs: InputFiles) -> dict[str, object]:
    """Return a limit for the prompts that also holds added rows, as far as the model has room beside the responses."""
    if PROMPT_LIMIT in keys:
        return {}
    config = load_config(folder)
    kept = {key: values_of(config)[key] for key in ("learner.lora_rank", "data.images", "sampling.max_tokens")}
    try:
        limit = _draft({**kept, **keys}, inputs).config().data.max_prompt_tokens
    except GvmStreamError:  # preparing the rows says what is wrong with them
        return {}
    return {PROMPT_LIMIT: max(limit, config.data.max_prompt_tokens)}


def _kept_evaluation(stored: Mapping[str, object], before: Mapping[str, object]) -> dict[str, object]:
    """Return the `stored` keys of evaluations that a resumed run keeps unless its call gives them: those that the call
    `before` has left open, and always the prompts, since other prompts would supersede all scores so far."""
    chosen = [key for key in ("eval.samples", "eval.every_steps") if key not in before]
    return {key: stored[key] for key in ("eval.prompts", "eval.fit_to_time", *chosen)}


def _last_keys(keys: Mapping[str, object], before: Mapping[str, object], changed: list[str]) -> dict[str, object]:
    """Return the `keys` of a call with its changes undone. It keeps its own files and `INCIDENTAL` keys."""
    same = {key: value for key, value in keys.items() if not any(f"{one}.".startswith(f"{key}.") for one in changed)}
    covered = (*INCIDENTAL, *(f"{key}." for key in same))
    return same | {key: value for key, value in before.items() if not f"{key}.".startswith(covered)}


def _keeping_method(
    stored: Mapping[str, object],
    config: Config,
    keys: Mapping[str, object],
    last: Mapping[str, object],
    inputs: InputFiles,
) -> Config:
    """Return `config`, which is decided for `keys`, with the `stored` method as far as it does not follow from the
    changes since the keys of the `last` call."""
    values = with_options(values_for_all_hosts(config))
    old, after = _method(stored), _method(values)
    if old == after:
        return config
    rate = {key: value for key, value in keys.items() if key == "learner.lr"}  # a new rate changes no other key
    try:
        before = _method(values_of(_draft({**last, **rate}, inputs).config()))
    except GvmStreamError:  # the changes are needed to continue at all
        return config
    given = {key: after[key] for key in _method(dotted(nested(keys)))}
    method = merge_stored(old, before, after, given) | given
    values = {key: value for key, value in values.items() if key not in after} | method
    return parse_config(nested(values), "the keys of the run and the call", with_recipe=False)


def _method(values: Mapping[str, object]) -> dict[str, object]:
    return {key: value for key, value in with_options(values).items() if key.startswith(METHOD)}


def call_origins(config: Config, keys: Mapping[str, object], of_trl: Collection[str], inputs: InputFiles) -> Origins:
    """Return where the keys of a call's configuration come from. `of_trl` are those that TRL's arguments have set."""
    values, origins = with_options(values_of(config)), Origins()
    with suppress(ConfigError):  # a command has begun the run, or an earlier release
        decided = resolve_config(inputs.folder / DECISIONS)
        same = [key for key, value in with_options(values_of(decided.config)).items() if values.get(key) == value]
        found = {key: decided.origins.get(key, KeyOrigin.DEFAULT) for key in same}
        origins = {key: KeyOrigin.INIT if origin is KeyOrigin.FILE else origin for key, origin in found.items()}
    if values[LIMIT] == MIN_KEPT:  # an earlier call may have given it, and only a limit of this one counts
        origins[LIMIT] = KeyOrigin.DEFAULT
    for origin, names in ((KeyOrigin.CALL, keys), (KeyOrigin.TRL, keys.keys() & of_trl)):
        origins |= dict.fromkeys(with_options(dotted(nested({name: keys[name] for name in names}))), origin)
    return read_origins(inputs.folder.parent, values) | origins
