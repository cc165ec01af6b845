"""Compares the reward and the data of a run with those that it had when it was last started."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import xxhash

from gvm_stream.broker.fingerprints.fingerprint import CODE, Fingerprint, checksum_of, file_checksum
from gvm_stream.broker.fingerprints.migrate import former_reward, saved_code_changed
from gvm_stream.broker.fingerprints.sources import plain_checksum, source_fingerprint
from gvm_stream.common.files import write_atomically
from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.verifier import functions_of

FINGERPRINTS = Path("allocator") / "fingerprints.json"
OF_PARTS, OF_ROWS = "parts:", "rows:"
"""Prefixes of a `reward_code` that covers more than source files, and of one that marks corrected rows."""


class NextPrompts(msgspec.Struct, frozen=True):
    """The values that `prompts` and `data` of `RunFingerprints` have once prompts with added rows are stored."""

    prompts: str
    data: dict[str, str]


class RunFingerprints(msgspec.Struct, frozen=True):
    """The content of `FINGERPRINTS`."""

    reward_code: str
    """Checksum by which the journal knows the reward. It stays until a part of the reward changes."""
    plain: str
    """Result of `plain_checksum`."""
    reward: Fingerprint
    prompts: str
    """Checksum of the prepared prompts."""
    data: dict[str, str]
    """Checksums that the data files had when these prompts were prepared, by key."""
    models: dict[str, str] = {}
    """`model_checksums` when the run began; empty if an earlier release began it."""
    next: NextPrompts | None = None

    def save(self, folder: Path) -> None:
        write_atomically(folder / FINGERPRINTS, msgspec.json.encode(self, order="deterministic"))


class RunChanges(NamedTuple):
    now: RunFingerprints
    changed: list[str]
    """Names of the parts of the reward that have changed."""
    warnings: list[str]
    """Sentences on what cannot be compared."""


def code_paths(config: Config) -> list[str]:
    """Return the import paths of the user's rewards, tools and agent, among names of built-in ones."""
    functions = (path for path, _ in functions_of(config.verifier).values())
    return [config.verifier.kind, *functions, *config.environment.tools, config.environment.agent]


def fingerprints_of(config: Config, folder: Path) -> RunFingerprints:
    """Return the fingerprints of a run that begins now."""
    verifier, paths = config.verifier, code_paths(config)
    reward = source_fingerprint(paths, _texts([verifier.function_kwargs, verifier.options]))
    for path in verifier.reward_model.paths:
        if os.path.isdir(path):
            reward.add(Fingerprint({"the reward model": file_checksum(Path(path), model=True)}))
        else:
            reward.unknown.add(f"the reward model {path}")
    outside = {
        "the service at verifier.http.url": verifier.http.url,
        "the judge at verifier.judge.url": verifier.judge.url,
        f"the environment {config.environment.id}": config.environment.id,
    }
    reward.unknown |= {name for name, used in outside.items() if used}
    plain = plain_checksum(paths)
    of_parts = OF_PARTS + checksum_of(sorted(reward.parts.values())) + reward.key_id()
    code = plain if reward.parts in ({}, {CODE: plain}) else of_parts
    return RunFingerprints(code, plain, reward, file_checksum(folder / "prompts.msgpack"), data_checksums(config))


def data_checksums(config: Config) -> dict[str, str]:
    return {key: file_checksum(Path(path)) for key, path in _data_paths(config).items() if os.path.exists(path)}


def expect_prompts(config: Config, folder: Path, prompts: bytes, data: dict[str, str]) -> None:
    """Note that the prepared prompts are about to get this content, from files with the checksums `data`. So they are
    not taken for corrected ones, whenever the process is killed."""
    if (folder / FINGERPRINTS).exists():
        before = _stored(folder, fingerprints_of(config, folder))
        kept = {key: checksum for key, checksum in before.data.items() if key in _data_paths(config)}
        msgspec.structs.replace(before, next=NextPrompts(xxhash.xxh3_64_hexdigest(prompts), kept | data)).save(folder)


def compare_with_run(config: Config, folder: Path) -> RunChanges:
    """Compare with the run that has begun in `folder`. No file changes."""
    now = fingerprints_of(config, folder)
    before = _stored(folder, now)
    changed, uncertain = now.reward.changed(before.reward), now.reward.uncertain(before.reward)
    if not changed and saved_code_changed(before.plain, before.reward, now.plain, now.reward):
        changed = [CODE]
    code, data = now.reward_code if changed else before.reward_code or now.reward_code, before.data
    if changed and not (folder / FINGERPRINTS).exists():  # the report may be outdated, so the journal decides
        code = now.plain
    if now.prompts != before.prompts:  # they were deleted, to be prepared again
        data = now.data
        if rows := [f"the rows of {key}" for key in data if before.data.get(key, data[key]) != data[key]]:
            changed, code = changed + rows, OF_ROWS + checksum_of(code, data)
    warnings = [*_data_warnings(config, folder, data)]
    if not changed:
        now.reward.parts = before.reward.parts | now.reward.parts  # a missing file may come back
        if uncertain:
            warnings.append(
                f"cannot tell whether the reward has changed in {', '.join(uncertain)}; the run takes it for the same, "
                "so begin a new run from a checkpoint if it is not"
            )
    return RunChanges(
        msgspec.structs.replace(now, reward_code=code, data=data, models=before.models), changed, warnings
    )


def changed_data_files(config: Config, folder: Path) -> dict[str, str]:
    """Return the paths, by their keys, of the data files that have changed since the run's prompts were prepared."""
    before = _stored(folder, now := fingerprints_of(config, folder))
    if now.prompts != before.prompts:  # they were deleted, to be prepared again
        return {}
    paths = _data_paths(config)
    changed = {key: paths[key] for key, checksum in now.data.items() if before.data.get(key, checksum) != checksum}
    if before.data.keys() - paths.keys():  # a set of training rows is left out, or has another name
        changed |= {key: path for key, path in paths.items() if key.startswith("data.train")}
    return changed


def unknown_data_files(config: Config, folder: Path) -> dict[str, str]:
    """Return the same for the files that may have changed, and of which an earlier release has kept no checksum."""
    unknown = _unknown_data(config, folder, _stored(folder, fingerprints_of(config, folder)).data)
    return {key: path for key, path in unknown.items() if os.path.exists(path)}


def stored_models(folder: Path) -> dict[str, str]:
    """Return `RunFingerprints.models` of the run in `folder`."""
    stored = _read(folder)
    return stored.models if stored else {}


def _read(folder: Path) -> RunFingerprints | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / FINGERPRINTS).read_bytes(), type=RunFingerprints)
    return None


def _stored(folder: Path, now: RunFingerprints) -> RunFingerprints:
    if stored := _read(folder):
        if stored.next and stored.next.prompts == now.prompts:
            return msgspec.structs.replace(stored, prompts=now.prompts, data=stored.next.data, next=None)
        return stored
    return RunFingerprints(*former_reward(folder, now.plain, now.reward), now.prompts, {})


def _data_paths(config: Config) -> dict[str, str]:
    paths = {source.key: source.data.train for source in prompt_sources(config.data, "train")}
    paths |= {source.key: source.data.heldout for source in prompt_sources(config.data, "heldout")}
    return {key: path for key, path in paths.items() if path}


def _data_warnings(config: Config, folder: Path, before: dict[str, str]) -> Iterator[str]:
    kept = "the run keeps its stored rows, so begin a new run to train on others"
    for key, path in _unknown_data(config, folder, before).items():
        yield f'cannot tell whether {key} = "{path}" has changed; {kept}'
    if config.data.images:
        yield "cannot tell whether image files that the rows name have changed; the run keeps its stored images"


def _unknown_data(config: Config, folder: Path, before: dict[str, str]) -> dict[str, str]:
    paths, prompts = _data_paths(config).items(), folder / "prompts.msgpack"
    return {key: path for key, path in paths if key not in before and not _is_older(Path(path), prompts)}


def _is_older(file: Path, other: Path) -> bool:
    return os.path.isfile(file) and os.path.isfile(other) and file.stat().st_mtime <= other.stat().st_mtime


def _texts(value: object) -> list[str]:
    if isinstance(value, dict | list | tuple):
        return [text for item in (value.values() if isinstance(value, dict) else value) for text in _texts(item)]
    return [value] if isinstance(value, str) else []
