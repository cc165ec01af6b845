"""Records the call that has made a run, and finds the run that a call with `resume=True` continues with."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from gvm_stream.api.keys import Translated
from gvm_stream.api.migrate import VERSION, as_recorded
from gvm_stream.api.staging import STAGING, WRITTEN
from gvm_stream.broker.fingerprints.fingerprint import CODE, Fingerprint, file_checksum
from gvm_stream.broker.fingerprints.sources import source_fingerprint
from gvm_stream.broker.resume.allowed_changes import FIXED, GROWING, SPOOL, changes, read_config, unfinished_notice
from gvm_stream.common.files import INPUTS, checkpoint_folders, numbered_folders
from gvm_stream.common.kept_models import kept_model
from gvm_stream.common.private_files import keyed, same_checksum
from gvm_stream.config import BUDGETS, Config
from gvm_stream.config.credentials import referenced
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.file import load_config
from gvm_stream.config.overrides import Overrides
from gvm_stream.config.printing import toml_value
from gvm_stream.config.wording import PYTHON_CALL
from gvm_stream.errors import ConfigError, DataError, GvmStreamError
from gvm_stream.runner.own_models import origin_of
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.data.rows.source import SourceRows

CALL = Path(INPUTS) / "call.json"
LENGTH = tuple(f"run.{key}" for key in ("steps", *BUDGETS))
INCIDENTAL = (*LENGTH, "stream.", "metrics.", "run.restarts", "run.log_format", "learner.keep_")
"""Prefixes of the keys that may differ between two calls of the same run."""
OWN = ("run.recipe", *FIXED)
"""Prefixes of the keys that identify a run: a call that changes one belongs to another run."""
ROWS = "data.train"
"""The key of the training rows. Whether other ones include those of a run is known only once they are prepared."""
SOURCE = re.compile(r"model\.path|data\.(train|heldout|\w+_sets\..+\.path)")
OF_FILE = "checksum "
"""Prefix of the value of a file or folder in a `CallRecord`."""
CODE_KEYS = ("verifier.kind", "verifier.function", "verifier.functions", "environment.tools", "environment.agent")


class CallRecord(msgspec.Struct, frozen=True):
    """Arguments of a call, in a form that does not depend on where files are."""

    output_dir: str
    """Name of the folder that was asked for. The run may be in one with a number added."""
    keys: dict[str, Any]
    """The keys that were given, with checksums in the place of models and data."""
    code: str
    """Checksum of the reward functions, which is `keyed` unless an earlier release has recorded it."""
    version: int = 0
    """Version of the translation from arguments to keys; see `api/migrate.py`."""
    reward: Fingerprint | None = None
    """Takes the place of `code`; None in records of earlier releases."""
    own: frozenset[str] = frozenset()
    """The keys that the call names itself, and that are no translation."""


class Match(NamedTuple):
    folder: Path
    before: CallRecord | None
    """The last call of the run; None if an earlier version or a command has made it."""
    changed: list[str]
    """Keys that the new call changes, apart from `INCIDENTAL` ones."""
    foreign: list[str]
    """Descriptions of the changes with which the run cannot be resumed."""


def own_run(given: Translated, wanted: Path) -> tuple[CallRecord, Match | None]:
    """Return the record of a call, and the run that it resumes. If an earlier release has begun that run and translated
    the call otherwise, `given` gets the keys of then."""
    call = call_of(given.keys, given.code, wanted, given.own)
    if not given.resume:
        given.notes += _unfinished_run(call, given.keys, wanted).splitlines()
        return call, None
    match = _find_run(call, given.keys, wanted, given.checkpoint)
    before = match.before if match else None
    if before and same_checksum(call.code, before.code):  # the journal of an earlier release knows the reward by it
        call = msgspec.structs.replace(call, code=before.code)
    if before and before.version < VERSION:
        now, given.keys = given.keys, as_recorded(given.keys, before.keys, given.own)
        if kept := ", ".join(key for key in now | given.keys if now.get(key) != given.keys.get(key)):
            given.notes.append(f"An earlier release has begun this run, which therefore keeps its own {kept}.")
        call = msgspec.structs.replace(
            call, keys=as_recorded(call.keys, before.keys, given.own), version=before.version
        )
    return call, match


def call_of(keys: Mapping[str, object], code: str, wanted: Path, own: Iterable[str] = ()) -> CallRecord:
    found = dict(_leaves(_moved(referenced(keys), f"{INPUTS}/")))
    for key, value in found.items():
        if not (SOURCE.fullmatch(key) and isinstance(value, str)):
            continue
        if WRITTEN.search(f"/{value}"):
            found[key] = f"{INPUTS}/{Path(value).name}"
        elif os.path.exists(value):
            found[key] = OF_FILE + (origin_of(value).checksum if key == "model.path" else file_checksum(Path(value)))
    reward = source_fingerprint(_code_paths(keys))
    return CallRecord(wanted.name, found, code and keyed(code), VERSION, reward, frozenset(own))


def in_folder(keys: Mapping[str, object], folder: Path) -> dict[str, object]:
    """Return keys with the files that `train` writes as those of the run in `folder`. Rows keep the format in which
    that run has them, and models are its copies."""
    moved: dict[str, object] = _moved(dict(keys), f"{folder / INPUTS}/")
    stored = read_config(folder / "config.json")
    for key, old in (("data.train", stored.data.train), ("data.heldout", stored.data.heldout)) if stored else ():
        if WRITTEN.search(new := str(moved.get(key))) and Path(old).stem == Path(new).stem:
            moved[key] = str(Path(new).with_name(Path(old).name))
    for key in moved.keys() & {"model.path", "learner.teacher"} if stored else ():
        moved[key] = kept_model(folder, str(moved[key]))
    return moved | {"run.dir": str(folder)}


def _find_run(call: CallRecord, keys: Mapping[str, object], wanted: Path, checkpoint: str = "") -> Match | None:
    """Return the run in `wanted`, or in a numbered folder beside it, that `call` has made; None if there is no run. If
    the call has changed, return the only run that is nearest to it. Raise GvmStreamError if there is no such run.
    A path in `checkpoint` chooses among the runs."""
    runs = [match for folder in numbered_folders(wanted) if (match := _match(call, keys, folder, wanted))]
    runs = [
        run for run in runs if checkpoint and Path(checkpoint).resolve().is_relative_to(run.folder.resolve())
    ] or runs
    if not runs:
        return None
    own = [run for run in runs if not run.foreign]
    if not own:
        nearest = min(reversed(runs), key=lambda run: len(run.foreign) + (ROWS in run.changed))
        _require_files(call, nearest)
        error = DataError if all("rows" in words for words in nearest.foreign) else ConfigError
        raise error(
            f"resume=True, but the call has {' and '.join(nearest.foreign)} than the run in {nearest.folder} began "
            "with; expected the same, or resume=False or another output_dir for a new run"
        )
    own = [run for run in own if ROWS not in run.changed] or own
    fewest = min(len(run.changed) for run in own)
    nearest_runs = [run for run in own if len(run.changed) == fewest]
    if fewest and len(nearest_runs) > 1:
        listed = " and ".join(f"{run.folder} (which differs in {', '.join(run.changed)})" for run in nearest_runs)
        raise ConfigError(f"resume=True fits {listed} equally well; expected the arguments of one of these runs")
    _require_files(call, nearest_runs[-1])
    return nearest_runs[-1]


def _unfinished_run(call: CallRecord, keys: Mapping[str, object], wanted: Path) -> str:
    """Return a notice about the newest unfinished run that `call` could resume, or an empty string."""
    for folder in reversed(numbered_folders(wanted)):
        with suppress(GvmStreamError, OSError):  # it does not keep a new run from starting
            way = f"resume={str(folder / 'checkpoints')!r} in the same call (resume=True takes the newest run)"
            if (
                (notice := unfinished_notice(folder, way))
                and (run := _match(call, keys, folder, wanted))
                and not (run.foreign or ROWS in run.changed)
            ):
                return notice
    return ""


def require_result(match: Match, done: str) -> None:
    """Raise ConfigError unless the result of a run that has nothing left to do is that of this call."""
    if match.changed:
        raise ConfigError(
            f"{done}, but this call changes {' and '.join(match.changed)}; expected a larger budget to continue with "
            "that, or resume=False for a new run"
        )
    report = match.folder / "report.json"
    if not report.is_file() or json.loads(report.read_bytes())["outcome"] != "finished":
        raise ConfigError(f"{done}, but it has not finished; expected a budget that it has not used up")
    steps, saved = json.loads(report.read_bytes())["steps"], checkpoint_folders(match.folder / "checkpoints")
    if not saved or saved[-1][0] < steps:
        raise ConfigError(
            f"{done}, but its last checkpoint, step-{steps:06d}, is gone; expected that checkpoint back in "
            f"{match.folder / 'checkpoints'}, or resume=False for a new run"
        )


def _require_files(call: CallRecord, run: Match) -> None:
    """Raise DataError if the run has read a data file, and the call names none that exists."""
    for key, old in run.before.keys.items() if run.before else ():
        new = call.keys.get(key, old)
        was_file = key.startswith("data.") and SOURCE.fullmatch(key) and old.startswith(OF_FILE)
        if was_file and not new.startswith((OF_FILE, f"{INPUTS}/")):
            raise DataError(
                f"resume=True, but there is no file {new!r} for {key}; expected the one that the run in "
                f"{run.folder} began with, or the command `gvm-stream run` with --resume, which needs none"
            )


def _match(call: CallRecord, keys: Mapping[str, object], folder: Path, wanted: Path) -> Match | None:
    before, config = None, read_config(folder / "config.json")
    if not (config or (folder / SPOOL).exists()):  # config.json may be that of a model
        return None
    with suppress(OSError, msgspec.DecodeError):
        before = msgspec.json.decode((folder / CALL).read_bytes(), type=CallRecord)
        before = msgspec.structs.replace(before, keys=referenced(before.keys))
    if folder != wanted and not (before.output_dir == wanted.name if before else (folder / INPUTS).is_dir()):
        return None
    old, new = dict(_leaves(values_of(config))) if config else {}, call.keys
    if before:
        old |= before.keys
        new = as_recorded(new, before.keys, call.own) if before.version < VERSION else new
        changed = [key for key in {**before.keys, **new} if old.get(key) != new.get(key)]
    else:
        changed = _changed_settings(keys, folder, config) if config else []
    changed = [key for key in changed if not key.startswith(INCIDENTAL)]
    foreign = [key for key in changed if key.startswith(OWN) and (key in new or _is_named(key) or not before)]
    foreign = [key for key in foreign if key not in GROWING]
    words = [_in_words(key, old, new) for key in foreign] if (folder / SPOOL).exists() else []
    if before and _has_other_code(call, before):
        changed.append(CODE)
    return Match(folder, before, changed, [*dict.fromkeys(words)])


def _changed_settings(keys: Mapping[str, object], folder: Path, config: Config) -> list[str]:
    """Return the keys that a call changes in a run without a `CallRecord`."""
    if keys.get("run.recipe") not in (None, config.run.recipe, config.run.recipe.partition("-")[0]):
        return ["run.recipe"]
    if ("verifier.functions" if config.verifier.function else "verifier.function") in keys:
        return ["verifier.function"]
    changed = [*changes(load_config(folder), load_config(folder, Overrides(in_folder(keys, folder), PYTHON_CALL)))]
    return [*changed, "data.train"] if _has_other_rows(config, folder) else changed


def _is_named(key: str) -> bool:
    """Return whether a key comes from the call alone, so that a call without it belongs to another run."""
    named = ("run.recipe", "verifier.function", "learner.lora_rank", "environment.tools", "model.quantization")
    return bool(SOURCE.fullmatch(key)) or key.startswith((*named, "environment.agent"))


def _in_words(key: str, old: Mapping[str, object], new: Mapping[str, object]) -> str:
    if SOURCE.fullmatch(key):
        argument = {"data.train": "data", "data.heldout": "eval_data"}.get(key, key)
        return "another model" if key == "model.path" else f"other rows in {argument}"
    if key.startswith("verifier.function") and "kwargs" not in key:
        return "other reward functions or weights"
    now, then = (toml_value(one[key], short=True) if key in one else "none" for one in (new, old))
    return f"another {key} ({now}, not {then})"


def _has_other_rows(config: Config, folder: Path) -> bool:
    """Return whether the file of a run without a `CallRecord` lacks prompts that the run has, or has more rows."""
    prepared, file = folder / "prompts.msgpack", Path(config.data.train)
    if not (prepared.is_file() and file.is_file()) or file.stat().st_mtime <= prepared.stat().st_mtime:
        return False
    with suppress(GvmStreamError):
        stored = load_prompt_set(prepared)
        rows = SourceRows(prompt_sources(config.data, "train")[0], config.verifier, "train", None)
        count = len(stored.train) + sum(bad.split == "train" for bad in stored.bad_rows)
        count += 0 if config.data.heldout or config.data.heldout_sets else len(stored.heldout)
        now = {(prompt.text, prompt.answer) for prompt in rows.prompts().values()}
        return count != len(rows.rows) or not now.issuperset((one.text, one.answer) for one in stored.train)
    return True


def _leaves(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _moved(value: Any, folder: str) -> Any:  # noqa: ANN401
    """Return a value with `folder` before the names of the files that `train` has just written."""
    if isinstance(value, dict):
        return {_moved(name, folder): _moved(member, folder) for name, member in value.items()}
    if isinstance(value, list):
        return [_moved(member, folder) for member in value]
    found = re.search(rf"/{re.escape(STAGING)}[^/]*/{INPUTS}/", value) if isinstance(value, str) else None
    return folder + value[found.end() :] if found else value


def _code_paths(keys: Mapping[str, object]) -> Iterator[str]:
    for value in map(keys.get, CODE_KEYS):
        yield from map(str, value if isinstance(value, Mapping | list | tuple) else [value or ""])


def _has_other_code(call: CallRecord, before: CallRecord) -> bool:
    if call.reward and before.reward:
        return bool(call.reward.changed(before.reward))
    return not same_checksum(call.code, before.code)
