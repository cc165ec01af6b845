"""Finds unknown keys and wrong values. A message names the key, its value, its place and what was expected."""

from __future__ import annotations

import difflib
import functools
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import entry_type, nested
from gvm_stream.config.printing import shortened, toml_value
from gvm_stream.config.recipes import check_recipe, option_keys
from gvm_stream.config.synonyms import REFUSED, SYNONYMS
from gvm_stream.config.trl_fields import IGNORED, TRL_NAMES, UNSUPPORTED
from gvm_stream.errors import ConfigError

MAX_UNKNOWN = 20
"""Greatest number of unknown keys that a message names."""
IN_DOCS = "docs/trl.md has the keys for it"


def unknown_keys(raw: dict[str, Any], place: Callable[[str], str]) -> Iterator[str]:
    """Yield a sentence about each key that does not exist. `place` says where a key stands."""
    listed = set()
    for key, known in _unknown_keys(raw, Config, ""):
        section, _, name = key.rpartition(".")
        if key in REFUSED:
            yield f"{key} {place(key)} {REFUSED[key]}"
            continue
        if nearest := _nearest(name, known):
            hint = f'did you mean "{nearest}"?'
        elif name in TRL_NAMES:
            hint = f"it is a field of TRL, and {IGNORED.get(name) or UNSUPPORTED.get(name, ('', IN_DOCS))[1]}"
        else:
            hint = "the section has no key like it" if section in listed else f"there are {', '.join(known)}"
            listed.add(section)
        yield f'unknown key "{shortened(key)}" {place(key)}; {hint}'


def bad_values(values: Mapping[str, object], source: str) -> Iterator[tuple[str, str]]:
    """Yield the dotted keys whose values are wrong whatever the others are, each with a sentence about it."""
    for key, value in values.items():
        raw = nested({key: value})
        try:
            check_recipe(value if key == "run.recipe" else "", f"in {source}")
            msgspec.convert(raw, Config)
        except ConfigError as error:
            yield key, error.args[0]
        except msgspec.ValidationError as error:
            if re.match("(Expected|Invalid) .* - at ", str(error)) and value is not None:
                yield key, validation_message(error, raw, source, lambda _: f"in {source}")


def _nearest(name: str, known: Sequence[str]) -> str:
    """Return the key that is meant by `name`, or an empty string. `known` are the keys of the section in which it
    stands; an option or a key of another section is meant only if it has this very name."""
    sections = sorted(msgspec.structs.fields(Config), key=lambda section: section.name != "eval")  # later ones win
    keys = option_keys() | {
        key.name: f"{section.name}.{key.name}" for section in sections for key in msgspec.structs.fields(section.type)
    }
    here = {key.rpartition(".")[2]: key for key in known}
    name = SYNONYMS.get(name, name)
    nearest = [name] if name in keys else [] if name in TRL_NAMES else difflib.get_close_matches(name, here, 1, 0.6)
    return (keys | here)[nearest[0]] if nearest else ""


_hints: Callable[[type], dict[str, Any]] = functools.cache(get_type_hints)


def _unknown_keys(raw: Any, struct: type[msgspec.Struct], prefix: str) -> Iterator[tuple[str, list[str]]]:  # noqa: ANN401
    if not isinstance(raw, dict):
        return
    hints = _hints(struct)
    for key, value in raw.items():
        if key not in hints:
            yield prefix + key, [prefix + name for name in hints]
        elif isinstance(hints[key], type) and issubclass(hints[key], msgspec.Struct):
            yield from _unknown_keys(value, hints[key], f"{prefix}{key}.")
        elif (entry := entry_type(hints[key])) and isinstance(value, dict):
            for name, one in value.items():
                yield from _unknown_keys(one, entry, f"{prefix}{key}.{name}.")


def not_finite(raw: Any, key: str) -> Iterator[tuple[str, float]]:  # noqa: ANN401
    """Yield the infinite and NaN values in `raw` with their keys. TOML allows them, but bounds, JSON (the config.json
    of a run) and formulas do not work with them."""
    if isinstance(raw, float) and not math.isfinite(raw):
        yield key, raw
    elif isinstance(raw, dict):
        for name, value in raw.items():
            yield from not_finite(value, f"{key}.{name}".lstrip("."))
    elif isinstance(raw, list):
        for i, value in enumerate(raw):
            yield from not_finite(value, f"{key}[{i}]")


def validation_message(
    error: msgspec.ValidationError, raw: dict[str, Any], source: str, place: Callable[[str], str]
) -> str:
    """Return the message of a ValidationError with key, value and file. msgspec says "Expected `int` >= 0 - at
    `$.allocation.max_lag`"."""
    text, _, where = str(error).partition(" - at `$")
    text, _, table = text.partition(" - at `key` in `$.")
    if table:
        found = raw
        for part in table.rstrip("`").split("."):
            found = found[part]
        return (
            f"{table.rstrip('`')} {place(table)} has the names {toml_value(list(found))}: {text[0].lower() + text[1:]}"
        )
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
        hint = entry_type(hint) or get_type_hints(hint).get(part, hint)
    allowed = get_args(hint) if get_origin(hint) is Literal else ()
    names = [toml_value(one) for one in allowed]
    if "regex" in text and key.endswith(".device"):
        names = ['"auto"', '"cpu"', '"cuda"', '"cuda:N"']
    elif own := re.search(r"regex '\^\((.*)\|\.\+:\.\+\)\$'", text):
        names = [*map(toml_value, own[1].split("|")), "a class as module:Class"]
    elif (words := _words_beside_numbers(hint)) and type(value) not in (int, float):
        names = ["a number without quotes" if isinstance(value, str) else "a number", *words]
    expected = f"expected {' or '.join(names)}" if names else text[0].lower() + text[1:]
    return f"{key} = {toml_value(value, short=True)} {place(key)}: {expected}"


def _words_beside_numbers(hint: Any) -> list[str]:  # noqa: ANN401
    """Return the words, such as "auto", that a key takes in place of a number."""
    members = get_args(hint) if float in get_args(hint) else ()
    return [toml_value(word) for member in members if get_origin(member) is Literal for word in get_args(member)]


def _with_name(key: str, raw: dict[str, Any]) -> str:
    """Return the key of a value in a table of sections by name, for which msgspec writes `table[...].key`."""
    table, dots, rest = key.partition("[...]")
    section, _, field = table.rpartition(".")
    kind = entry_type(get_type_hints(get_type_hints(Config).get(section, Config)).get(field)) if dots else None
    for name, value in raw.get(section, {}).get(field, {}).items() if kind else ():
        try:
            msgspec.convert(value, kind)
        except msgspec.ValidationError:
            return f"{table}.{name}{rest}"
    return key
