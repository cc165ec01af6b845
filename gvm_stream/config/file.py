"""Reading a TOML file and dotted overrides into a `Config`. Error messages name the key, its value, what was expected
and the file."""

from __future__ import annotations

import difflib
import math
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.verifier import with_function_files
from gvm_stream.errors import ConfigError, plain
from gvm_stream.models.content import model_content
from gvm_stream.models.tokens import read_template

SHARED_KEYS = (
    "model.path",
    "model.dtype",
    "sampling.temperature",
    "sampling.max_tokens",
    "run.steps",
    "verifier.kind",
    "verifier.options",
    "verifier.weights",
    "verifier.answer_marker",
    "verifier.function",
    "verifier.functions",
    "verifier.function_kwargs",
    "verifier.success",
    "verifier.success_threshold",
    "verifier.numeric",
    "verifier.math",
    "verifier.patterns",
    "verifier.overlong",
    "allocation.max_lag",
    "environment.id",
    "environment.args",
    "environment.heldout_args",
)
"""Keys whose values must be the same in every process of a run. The allocator checks them when a peer joins."""
SYNONYMS = {
    "answer_key": "answer_column",
    "apply_chat_template_kwargs": "chat_template_kwargs",
    "batch_size": "prompts_per_step",
    "clip_grad": "max_grad_norm",
    "enable_thinking": "chat_template_kwargs",
    "entropy_coeff": "entropy_bonus",
    "group_size": "rollouts_per_prompt",
    "input_key": "prompt_column",
    "kl_coef": "kl_coefficient",
    "label_key": "answer_column",
    "learning_rate": "lr",
    "lora_r": "lora_rank",
    "lora_target_modules": "lora_targets",
    "lr_scheduler_type": "schedule",
    "max_completion_length": "max_tokens",
    "max_new_tokens": "max_tokens",
    "max_prompt_length": "max_prompt_tokens",
    "max_response_length": "max_tokens",
    "max_steps": "steps",
    "model_name_or_path": "path",
    "model_revision": "revision",
    "n_samples_per_prompt": "rollouts_per_prompt",
    "name_or_path": "path",
    "num_generations": "rollouts_per_prompt",
    "optim": "optimizer",
    "output_dir": "dir",
    "prompt_key": "prompt_column",
    "save_steps": "checkpoint_every",
    "target_modules": "lora_targets",
    "torch_dtype": "dtype",
    "train_batch_size": "prompts_per_step",
}
"""Names that TRL, verl, OpenRLHF and vLLM give to what is a key here."""
PLAIN_SAMPLING = (
    "is not supported: the learner trains on the log-probs of plain sampling, and those of a distribution without its "
    "unlikely tokens are others; leave it out"
)
REFUSED = {
    **dict.fromkeys(
        [f"sampling.{name}" for name in ("top_p", "top_k", "min_p", "repetition_penalty", "presence_penalty")],
        PLAIN_SAMPLING,
    ),
    "sampling.stop": "is not supported: a response ends with an end token of the model, which learns when to stop; "
    "name further end tokens as eos_token_id in its generation_config.json",
}
"""Why some keys that other programs have do not exist here."""
MODEL = "model: "
"""Beginning of the names under which the content of the model is compared."""


def load_config(path: Path, overrides: Sequence[str] = ()) -> Config:
    """Read `path` (TOML, or the config.json of a run), apply `overrides` and return the configuration.

    An override has the form "section.key=value", with the value as in TOML or as plain text. Relative paths of data,
    model and keys refer to the folder of the file if they exist there. Raise ConfigError if something is wrong.
    """
    try:
        text = path.read_text(encoding="utf-8")
        raw = msgspec.json.decode(text, type=dict[str, Any]) if path.suffix == ".json" else tomllib.loads(text)
    except FileNotFoundError:
        raise ConfigError(f"configuration file {path} does not exist") from None
    except IsADirectoryError:
        raise ConfigError(f"configuration file {path} is a folder, expected a TOML file") from None
    except OSError as error:
        raise ConfigError(f"configuration file {path} cannot be read: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be understood: {error}") from error
    for override in overrides:
        apply_override(raw, override)
    config = parse_config(raw, str(path), overrides)
    return _resolve_paths(config, path.parent)


def parse_config(raw: dict[str, Any], source: str, overrides: Sequence[str] = ()) -> Config:
    """Check a parsed file and convert it to a `Config`. Error messages name `source`, the file, or the command line for
    the keys of `overrides`, which have been applied to `raw`. Raise ConfigError if something is wrong."""
    given = [f"{override.partition('=')[0].removeprefix('--')}." for override in overrides]

    def place(key: str) -> str:
        key = f"{key.partition('[')[0]}."
        typed = any(key.startswith(name) or name.startswith(key) for name in given)
        return f"on the command line for {source}" if typed else f"in {source}"

    for key, known in _unknown_keys(raw, Config, ""):
        if key in REFUSED:
            raise ConfigError(f"{key} {place(key)} {REFUSED[key]}")
        nearest = _nearest(key.rpartition(".")[2], known)
        hint = f'did you mean "{nearest}"?' if nearest else f"there are {', '.join(known)}"
        raise ConfigError(f'unknown key "{key}" {place(key)}; {hint}')
    for key, value in _not_finite(raw, ""):
        raise ConfigError(f"{key} = {value} {place(key)}: expected a finite number")
    try:
        return msgspec.convert(raw, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(_sentence(error, raw, source, place)) from None


def _nearest(name: str, known: Sequence[str]) -> str:
    """Return the key that is meant by `name`, or an empty string. `known` are the keys of the section in which it
    stands; a key of another section is meant only if it has this very name."""
    sections = msgspec.structs.fields(Config)
    keys = {
        key.name: f"{section.name}.{key.name}" for section in sections for key in msgspec.structs.fields(section.type)
    }
    here = {key.rpartition(".")[2]: key for key in known}
    name = SYNONYMS.get(name, name)
    nearest = [name] if name in keys else difflib.get_close_matches(name, here, 1, 0.5)
    return (keys | here)[nearest[0]] if nearest else ""


def shared_config_of(config: Config) -> dict[str, str]:
    """Return the values of the keys in `SHARED_KEYS`, and the content of the model under names that begin with `MODEL`,
    as text. A hub model is looked up, which may take seconds."""
    from gvm_stream.methods import load_methods  # imports numpy

    built = msgspec.to_builtins(config)
    built["verifier"] = msgspec.to_builtins(with_function_files(config.verifier, os.path.basename))
    values = {}
    for key in SHARED_KEYS:
        section, name = key.split(".")
        values[key] = str(built[section][name])
    if config.run.methods:
        values["run.methods"] = ", ".join(map(os.path.basename, config.run.methods))
    for method in load_methods(config, "shared").all:
        values |= method.shared_config()
    # Only the name of the folder, for processes that do not know the content of their model.
    values["model.path"] = Path(config.model.path).name
    content = model_content(config.model.source, config.data.chat_template)
    if config.environment.id:  # producers apply the template themselves
        content["data.chat_template_kwargs"] = _toml(dict(sorted(config.data.chat_template_kwargs.items())))
    return values | {MODEL + what: text for what, text in content.items()}


def written(config: Config) -> bytes:
    """Return the content of config.json for `config`."""
    return msgspec.json.format(msgspec.json.encode(config))


def documented(config: Config) -> str:
    """Return the configuration as TOML, with the meaning of every key in a comment."""
    lines: list[str] = []
    _document(config, "", lines)
    return "\n".join(lines).lstrip("\n") + "\n"


def _document(section: Any, name: str, lines: list[str]) -> None:  # noqa: ANN401
    hints = get_type_hints(type(section), include_extras=True)
    nested: list[tuple[str, Any]] = []
    if name:
        lines += ["", f"[{name}]"]
    for field in msgspec.structs.fields(type(section)):
        value = getattr(section, field.name)
        entries = value if isinstance(value, dict) and _entry_type(hints[field.name]) else {}
        if isinstance(value, msgspec.Struct) or entries:
            inner = f"{name}.{field.name}".lstrip(".")
            nested += [(f"{inner}.{entry}", one) for entry, one in entries.items()] or [(inner, value)]
            continue
        (meta,) = getattr(hints[field.name], "__metadata__", (None,))
        lines.append(f"# {meta.description}" if meta is not None and meta.description else "#")
        lines.append(f"{field.name} = {_toml(value)}")
    for key, value in nested:
        _document(value, key, lines)


def _toml(value: Any) -> str:  # noqa: ANN401
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_toml(k)} = {_toml(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(_toml(v) for v in value) + "]"
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return plain(msgspec.json.encode(value).decode())


def apply_override(raw: dict[str, Any], override: str) -> None:
    """Set "section.key=value" in a parsed file. Raise ConfigError if the override has another form."""
    key, equals, text = override.partition("=")
    key = key.removeprefix("--")
    if not equals or "." not in key:
        raise ConfigError(f"override {override!r} must look like --section.key=value")
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = text
    *sections, name = key.split(".")
    table = raw
    for section in sections:
        table = table.setdefault(section, {})
        if not isinstance(table, dict):
            raise ConfigError(f'override {override!r}: "{section}" is not a section')
    table[name] = value


def _unknown_keys(raw: Any, struct: type[msgspec.Struct], prefix: str) -> Iterator[tuple[str, list[str]]]:  # noqa: ANN401
    if not isinstance(raw, dict):
        return
    hints = get_type_hints(struct)
    for key, value in raw.items():
        if key not in hints:
            yield prefix + key, [prefix + name for name in hints]
        elif isinstance(hints[key], type) and issubclass(hints[key], msgspec.Struct):
            yield from _unknown_keys(value, hints[key], f"{prefix}{key}.")
        elif (entry := _entry_type(hints[key])) and isinstance(value, dict):
            for name, one in value.items():
                yield from _unknown_keys(one, entry, f"{prefix}{key}.{name}.")


def _entry_type(hint: Any) -> type[msgspec.Struct] | None:  # noqa: ANN401
    """Return the type of the sections in a table of sections by name, or None for every other type."""
    found = (*get_args(getattr(hint, "__origin__", hint) if hasattr(hint, "__metadata__") else hint), None, None)[1]
    return found if isinstance(found, type) and issubclass(found, msgspec.Struct) else None


def _not_finite(raw: Any, key: str) -> Iterator[tuple[str, float]]:  # noqa: ANN401
    """Yield the infinite and NaN values in `raw` with their keys. TOML allows them, but bounds, JSON (the config.json
    of a run) and formulas do not work with them."""
    if isinstance(raw, float) and not math.isfinite(raw):
        yield key, raw
    elif isinstance(raw, dict):
        for name, value in raw.items():
            yield from _not_finite(value, f"{key}.{name}".lstrip("."))
    elif isinstance(raw, list):
        for i, value in enumerate(raw):
            yield from _not_finite(value, f"{key}[{i}]")


def _sentence(error: msgspec.ValidationError, raw: dict[str, Any], source: str, place: Callable[[str], str]) -> str:
    """Return the message of a ValidationError with key, value and file. msgspec says "Expected `int` >= 0 - at
    `$.allocation.max_lag`"."""
    text, _, where = str(error).partition(" - at `$")
    text, _, table = text.partition(" - at `key` in `$.")
    if table:
        found = raw
        for part in table.rstrip("`").split("."):
            found = found[part]
        return f"{table.rstrip('`')} {place(table)} has the names {_toml(list(found))}: {text[0].lower() + text[1:]}"
    key = _with_name(where.rstrip("`").lstrip("."), raw)
    _, missing, name = text.partition(" missing required field ")
    if missing:
        return f"{key}.{name.strip('`')}".lstrip(".") + f" is missing in {source}: it has no default"
    if not key:
        return f"{source}: {text}"
    value: Any = raw
    hint: Any = Config
    for part in key.split("[")[0].split("."):
        value = value.get(part) if isinstance(value, dict) else value
        hint = _entry_type(hint) or get_type_hints(hint).get(part, hint)
    allowed = get_args(hint) if get_origin(hint) is Literal else ()
    names = [_toml(one) for one in allowed]
    if own := re.search(r"regex '\^\((.*)\|\.\+:\.\+\)\$'", text):
        names = [*map(_toml, own[1].split("|")), "a class as module:Class"]
    expected = f"expected {' or '.join(names)}" if names else text[0].lower() + text[1:]
    return f"{key} = {_toml(value)} {place(key)}: {expected}"


def _with_name(key: str, raw: dict[str, Any]) -> str:
    """Return the key of a value in a table of sections by name, for which msgspec writes `table[...].key`."""
    table, dots, rest = key.partition("[...]")
    section, _, field = table.rpartition(".")
    kind = _entry_type(get_type_hints(get_type_hints(Config).get(section, Config)).get(field)) if dots else None
    for name, value in raw.get(section, {}).get(field, {}).items() if kind else ():
        try:
            msgspec.convert(value, kind)
        except msgspec.ValidationError:
            return f"{table}.{name}{rest}"
    return key


def _resolve_paths(config: Config, folder: Path) -> Config:
    """Make paths absolute if they exist beside the file or in the working directory, so that a resumed run finds them
    from anywhere. Other values (hub names, mistakes) stay as they are."""

    def resolve(value: str) -> str:
        found = next((path for path in (folder / value, Path(value)) if value and os.path.exists(path)), None)
        return str(found.absolute()) if found else value

    replace = msgspec.structs.replace
    data = replace(
        config.data,
        train=resolve(config.data.train),
        heldout=resolve(config.data.heldout),
        estimates=resolve(config.data.estimates),
        chat_template=read_template(resolve(config.data.chat_template)),  # the run keeps it, whatever the file becomes
        train_sets={name: replace(one, path=resolve(one.path)) for name, one in config.data.train_sets.items()},
        heldout_sets={name: replace(one, path=resolve(one.path)) for name, one in config.data.heldout_sets.items()},
    )
    stream = replace(config.stream, keys=resolve(config.stream.keys))
    environment = replace(config.environment, folder=resolve(config.environment.folder))
    model = replace(config.model, path=resolve(config.model.path))
    learner = replace(config.learner, teacher=resolve(config.learner.teacher))
    config = replace(config, verifier=with_function_files(config.verifier, resolve))
    return replace(config, data=data, environment=environment, learner=learner, model=model, stream=stream)
