"""Reads a TOML file, or the config.json of a run, with its overrides into a `Config`."""

from __future__ import annotations

import copy
import logging
import os
import re
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from gvm_stream.common.files import absolute_if_found, decode_text, read_limited, with_own_inputs
from gvm_stream.config import Config
from gvm_stream.config.credentials import referenced, require_no_secrets
from gvm_stream.config.dotted_keys import dotted, implied_keys, merged, nested, values_of
from gvm_stream.config.engine import ENGINE, host_engine
from gvm_stream.config.error_messages import MAX_UNKNOWN, not_finite, unknown_keys, validation_message
from gvm_stream.config.limits import MAX_BYTES, TOO_DEEP, check_limits, from_toml
from gvm_stream.config.migrate import FORMAT, is_of_run, migrated
from gvm_stream.config.origins import KeyOrigin, Origins, read_origins, write_origins
from gvm_stream.config.overrides import AnyOverrides, Overrides
from gvm_stream.config.printing import shortened, toml_value
from gvm_stream.config.recipes import DEFAULT_RECIPE, check_recipe, recipe_keys
from gvm_stream.config.resolve import KEPT, kept_keys, origins_of, resume, with_options
from gvm_stream.config.sizes import check_batch_size, check_sizes
from gvm_stream.config.verifier import with_function_files
from gvm_stream.errors import ConfigError
from gvm_stream.models.dtypes import runs_in_float16
from gvm_stream.models.tokens import read_template

log = logging.getLogger(__name__)
S = TypeVar("S", bound=msgspec.Struct)

LEARNER_CLASSES = ("advantage", "loss", "demonstrations", "optimizer")


class Resolved(NamedTuple):
    config: Config
    origins: Origins

    def record(self, folder: Path) -> None:
        """Write the origins to the directory of a run."""
        write_origins(folder, self.origins, with_options(values_of(self.config)))


def load_config(path: str | os.PathLike[str], overrides: AnyOverrides = ()) -> Config:
    """Read a configuration, apply overrides and check the result.

    Example:
        ```python
        from gvm_stream.config.file import load_config

        config = load_config("run.toml", {"run.steps": 50, "learner.lr": 1e-6})
        print(config.model.path, config.sampling.max_tokens)
        ```

    Args:
        path: A TOML file, the directory of a run, or its config.json. Relative paths of data, model and keys refer to
            the folder of the file if they exist there. With a directory, `run.dir` is that directory, wherever the
            run was started.
        overrides: A dict by dotted keys, or texts as on the command line: "section.key=value", with the value as in
            TOML or as plain text.

    Returns:
        The frozen configuration. Keys that are not given have the value of the recipe, or else their default.

    Raises:
        ConfigError: The file cannot be read, a key is unknown, or values are wrong or conflict.
    """
    return resolve_config(path, overrides).config


def resolve_config(path: str | os.PathLike[str], overrides: AnyOverrides = ()) -> Resolved:
    """Return the result of `load_config`, and where each of its keys comes from."""
    path, given = Path(path), Overrides.of(overrides)
    if os.path.isdir(path):
        if os.access(path, os.X_OK) and not os.path.exists(path / "config.json"):
            raise ConfigError(f"{path} is a folder without config.json; expected a TOML file or the directory of a run")
        return resolve_config(path / "config.json", Overrides({"run.dir": str(path), **given.values}, given.wording))
    return resolve_tables(_read(path), path, given)


def resolve_tables(raw: dict[str, Any], path: Path, given: Overrides) -> Resolved:
    """Return `resolve_config` for a file at `path` with the content `raw`. The file need not exist."""
    typed = dotted(given.apply({}))
    raw = with_own_inputs(raw, path.parent) if path.suffix == ".json" else raw
    if of_run := path.suffix == ".json" and is_of_run(raw):
        values = with_options(dotted(migrated(raw, path)))
        require_no_secrets(typed, partial(given.place, file=str(path)), stored=values)
        raw, origins = resume(values, read_origins(path.parent, values), given)
    else:
        values = with_options(dotted(raw))
        origins = origins_of(with_options(dotted(raw := given.apply(raw))), KeyOrigin.FILE)
        origins |= dict.fromkeys(with_options(typed), KeyOrigin.OVERRIDE)
        origins |= {ENGINE: KeyOrigin.HOST} if origins[ENGINE] is KeyOrigin.DEFAULT else {}

    def parsed(tables: dict[str, Any]) -> Config:
        config = _resolve_paths(parse_config(tables, str(path), given, with_recipe=not of_run), path.parent)
        return _without_overflow(config)

    config = parsed(raw)
    # `gvm-stream run` has fitted the devices and the engine of its processes to the machine.
    fitted = of_run and "producer.device" not in config.by_host
    if (
        origins.get(ENGINE) is KeyOrigin.HOST
        and not fitted
        and (engine := host_engine(config)) != config.producer.engine
    ):
        with suppress(ConfigError):  # a key that this engine cannot work with
            config = parsed(merged(raw, nested({ENGINE: engine})))
    if len(written(config)) > MAX_BYTES:
        raise ConfigError(f"{path} with its overrides and chat template is larger than {MAX_BYTES >> 20} MiB as JSON")
    if "run.recipe" in typed and config.run.recipe != values.get("run.recipe"):
        own = {key: value for key, value in with_options(dotted(raw)).items() if origins[key].is_given}
        _warn_of_hidden_keys(dotted(nested(own)), typed, path)
    return Resolved(config, origins)


def resolve_joining(path: Path, overrides: AnyOverrides = ()) -> Resolved:
    """Return `resolve_config` for a process that continues the run in its `run.dir`. What a file leaves open of the
    method, the precision and the devices stays as that run has it."""
    resolved, given = resolve_config(path, overrides), Overrides.of(overrides)
    file = Path(resolved.config.run.dir, "config.json")
    if path.suffix != ".toml" or not (os.path.isfile(file) and is_of_run(raw := _read(file))):
        return resolved
    stored, values = with_options(dotted(migrated(raw, file))), with_options(values_for_all_hosts(resolved.config))
    kept = kept_keys(stored, read_origins(file.parent, stored), with_options(dotted(given.apply(_read(path)))))
    if all(values.get(key) == value for key, value in kept.items()):
        return resolved
    origins = resolved.origins
    left_open = {key for key, origin in origins.items() if key.startswith(KEPT) and not origin.is_given}
    own = {key: value for key, value in values.items() if key not in left_open}
    config = _without_overflow(parse_config(nested(own | kept), str(path), with_recipe=False))
    return Resolved(config, origins | dict.fromkeys(kept.keys() - own.keys(), KeyOrigin.DEFAULT))


def _read(path: Path) -> dict[str, Any]:
    content = read_limited(path, MAX_BYTES, "configuration file")
    try:
        text = re.sub("\r\n?", "\n", decode_text(content, str(path)))
        raw = msgspec.json.decode(text, type=dict[str, Any]) if path.suffix == ".json" else from_toml(text)
    except RecursionError:
        raise ConfigError(f"{path} {TOO_DEEP}") from None
    except (tomllib.TOMLDecodeError, msgspec.DecodeError) as error:
        raise ConfigError(f"{path} cannot be understood: {shortened(str(error))}") from error
    except ValueError:  # Python converts no more than 4,300 digits
        raise ConfigError(f"{path} has a whole number of more than 64 bits") from None
    check_limits(raw, (), lambda _: f"in {path}")
    return raw


def parse_config(raw: dict[str, Any], source: str, overrides: AnyOverrides = (), *, with_recipe: bool = True) -> Config:
    """Make a configuration of nested dicts, such as a parsed TOML file.

    Example:
        ```python
        config = parse_config({"model": {"path": "my-model"}, "data": {"train": "train.jsonl"}}, "my script")
        ```

    Args:
        raw: The keys, in one dict for each section.
        source: The name of `raw` in error messages.
        overrides: Overrides that have been applied to `raw` already. Errors about their keys name them as the place.
        with_recipe: Whether the recipe and the other choices of a new run fill in keys. It is False for a stored run,
            which keeps its keys whatever its recipe has become.

    Returns:
        The frozen configuration. Its paths are as given.

    Raises:
        ConfigError: A key is unknown, or values are wrong, conflict or hold a secret.
    """
    given = Overrides.of(overrides)
    place = partial(given.place, file=source)
    check_limits(raw, (), place)
    raw = referenced(raw)
    if with_recipe:
        require_no_secrets(raw, place)
    if unknown := list(islice(unknown_keys(raw, place), MAX_UNKNOWN)):
        raise ConfigError(
            " Also: ".join(one if one.endswith("?") or one is unknown[-1] else f"{one}." for one in unknown)
        )
    for key, value in not_finite(raw, ""):
        raise ConfigError(f"{key} = {value} {place(key)}: expected a finite number")
    explicit = dotted(raw)
    new = with_options(explicit if with_recipe else dotted(given.apply({})))
    check_sizes(new, place)
    name = explicit.get("run.recipe", DEFAULT_RECIPE)
    check_recipe(name if with_recipe else new.get("run.recipe"), place("run.recipe"))
    recipe = recipe_keys(explicit) if with_recipe else {}
    if with_recipe:
        raw = merged(copy.deepcopy(nested(implied_keys(explicit))), raw)
    try:
        config = msgspec.convert(raw, Config)
    except msgspec.ValidationError as error:
        sentence = validation_message(error, raw, given.wording.source(source), place)
        named = {key for key in recipe.keys() - explicit if re.search(rf"\b{key.rpartition('.')[2]} = ", sentence)}
        if named:
            keys = " and ".join(sorted(named))
            sentence += f' (run.recipe = "{name}" sets {keys})'
        raise ConfigError(sentence) from None
    if any(key.startswith("allocation.") for key in new):
        check_batch_size(config.allocation, given.wording.source(source))
    return config


def _warn_of_hidden_keys(given: Mapping[str, Any], typed: Mapping[str, Any], path: Path) -> None:
    """Say which keys of a file take the place of those of a recipe that is named on the command line."""
    hidden = [
        f"{key} = {toml_value(given[key])} instead of {toml_value(value)}"
        for key, value in recipe_keys(given).items()
        if key not in typed and given.get(key, value) != value
    ]
    if hidden:
        log.warning('%s has keys that win over run.recipe = "%s": %s', path, given["run.recipe"], ", ".join(hidden))


def values_for_all_hosts(config: Config) -> dict[str, Any]:
    """Return the values of all keys, with `auto` where they depend on the host."""
    return values_of(config) | dict.fromkeys(config.by_host, "auto")


def written(config: Config, *, for_all_hosts: bool = False) -> bytes:
    """Return the content of config.json for `config`. `for_all_hosts` keeps `auto` where it depends on the host."""
    values = values_for_all_hosts(config) if for_all_hosts else values_of(config)
    return msgspec.json.format(msgspec.json.encode({"format": FORMAT, **nested(values)}))


def read_written(path: Path) -> Config:
    """Return the configuration that `written` has put into a file."""
    return msgspec.convert(migrated(msgspec.json.decode(path.read_bytes(), type=dict[str, Any]), path), Config)


def _without_overflow(config: Config) -> Config:
    """Have `model.dtype = "auto"` stand for float32 in place of float16 if the model overflows in that. Its path must
    be resolved."""
    if config.model.dtype != "float16" or "model.dtype" not in config.by_host or runs_in_float16(config.model.source):
        return config
    return _replace(config, model=_replace(config.model, dtype="float32"))


def with_models(config: Config, change: Callable[[str], str]) -> Config:
    """Return `config` with `change` applied to the paths of the model and the teacher."""
    model = _replace(config.model, path=change(config.model.path))
    learner = _replace(config.learner, teacher=change(config.learner.teacher))
    return _replace(config, model=model, learner=learner)


def _replace(section: S, **values: object) -> S:
    new = msgspec.structs.replace(section, **values)
    getattr(new, "__dict__", {}).update(getattr(section, "__dict__", {}))  # for `Config.by_host`
    return new


def _resolve_paths(config: Config, folder: Path) -> Config:
    """Make paths absolute if they exist beside the file or in the working directory, so that a resumed run finds them
    from anywhere. Other values (hub names, mistakes) stay as they are."""

    def resolve(value: str) -> str:
        found = next((path for path in (folder / value, Path(value)) if value and os.path.exists(path)), None)
        return str(found.absolute()) if found else value

    def resolve_data(value: str) -> str:
        return absolute_if_found(value, folder)

    def resolve_class(path: str) -> str:
        file, _, name = path.rpartition(":")
        return f"{resolve(file)}:{name}" if file.endswith(".py") else path

    train_sets, heldout_sets = config.data.train_sets, config.data.heldout_sets
    data = _replace(
        config.data,
        train=resolve_data(config.data.train),
        heldout=resolve_data(config.data.heldout),
        estimates=resolve(config.data.estimates),
        chat_template=read_template(resolve(config.data.chat_template)),  # the run keeps it, whatever the file becomes
        train_sets={name: _replace(one, path=resolve_data(one.path)) for name, one in train_sets.items()},
        heldout_sets={name: _replace(one, path=resolve_data(one.path)) for name, one in heldout_sets.items()},
    )
    stream = _replace(config.stream, keys=resolve(config.stream.keys))
    environment = _replace(config.environment, folder=resolve(config.environment.folder))
    environment = _replace(environment, tools=tuple(map(resolve_class, environment.tools)))
    environment = _replace(environment, agent=resolve_class(environment.agent))
    config = with_models(config, resolve)
    config = _replace(config, verifier=with_function_files(config.verifier, resolve))
    learner = _replace(config.learner, **{key: resolve_class(getattr(config.learner, key)) for key in LEARNER_CLASSES})
    config = _replace(
        config,
        run=_replace(config.run, methods=tuple(map(resolve_class, config.run.methods))),
        allocation=_replace(config.allocation, policy=resolve_class(config.allocation.policy)),
        producer=_replace(config.producer, engine=resolve_class(config.producer.engine)),
    )
    return _replace(config, data=data, environment=environment, learner=learner, stream=stream)
