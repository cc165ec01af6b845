"""`gvm-stream config`: the resolved configuration and what it implies."""

from __future__ import annotations

import argparse
import io
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gvm_stream.errors import ConfigError, plain

if TYPE_CHECKING:
    from gvm_stream.config import Config


def add_command(config: argparse.ArgumentParser) -> None:
    config.add_argument("file", nargs="?", type=Path, help="configuration file, TOML, or the directory of a run")
    config.add_argument("--config", type=Path, metavar="FILE", dest="config", help="the same as the argument")
    config.add_argument("--diff", action="store_true", help="print only the keys that differ from their defaults")
    config.add_argument("--json", action="store_true", help="print one JSON object")
    config.set_defaults(command=_config)


def _config(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec

    from gvm_stream.config import Config, derived
    from gvm_stream.config.credentials import shown
    from gvm_stream.config.dotted_keys import nested, values_of
    from gvm_stream.config.file import resolve_config
    from gvm_stream.config.origins import KeyOrigin
    from gvm_stream.config.printing import documented
    from gvm_stream.config.resolve import with_options
    from gvm_stream.runner.preflight import preflight

    path = options.file or options.config
    if path is None:
        raise ConfigError("give a configuration file or the directory of a run")
    config, origins = resolve_config(path, overrides)
    preflight(config)
    values = msgspec.to_builtins(config)
    if (without_secrets := shown(values, values)) != values:
        config = msgspec.convert(without_secrets, Config)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # TOML and JSON are, whatever the locale is
    implied = msgspec.to_builtins(derived(config))
    changed, from_recipe = _differences(config, [key for key, origin in origins.items() if origin is KeyOrigin.HOST])
    origins = {key: origins.get(key, KeyOrigin.DEFAULT) for key in with_options(values_of(config))}
    if options.json:
        printed = {"config": nested(changed), "from_recipe": from_recipe} if options.diff else {"config": config}
        sys.stdout.write(
            plain(msgspec.json.encode({**printed, "derived": implied, "origins": origins}).decode()) + "\n"
        )
    elif options.diff:
        sys.stdout.write(_as_toml(changed, from_recipe))
    else:
        sys.stdout.write(documented(config, origins))
        sys.stdout.write("\n# What follows from it\n")
        sys.stdout.writelines(f"# {key.replace('_', ' ')}: {value}\n" for key, value in implied.items())
    return 0


def _differences(config: Config, of_host: Collection[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values that differ from their defaults or from the recipe, and which of their keys the recipe sets."""
    import msgspec

    from gvm_stream.config import Config
    from gvm_stream.config.dotted_keys import defaults, own_keys, values_of
    from gvm_stream.config.recipes import PLAIN, recipe_keys

    values = values_of(config)
    own, recipe = own_keys(values), PLAIN | recipe_keys(values)
    automatic = {**msgspec.structs.asdict(config), "model": msgspec.structs.replace(config.model, dtype="auto")}
    left_out = {*of_host, "model.dtype"} if Config(**automatic) == config else of_host
    own = {key: value for key, value in own.items() if key not in left_out}
    from_recipe = [key for key in values if key in recipe and key not in own and values[key] != defaults()[key]]
    return {key: value for key, value in values.items() if key in own or key in from_recipe}, from_recipe


def _as_toml(values: Mapping[str, Any], from_recipe: Collection[str]) -> str:
    """The keys of the recipe are comments, so that the text still works with another recipe."""
    from gvm_stream.config.printing import toml_value

    sections: dict[str, str] = {}
    for key, value in values.items():
        section, _, name = key.partition(".")
        origin = "# from the recipe: " if key in from_recipe else ""
        sections[section] = sections.get(section, f"[{section}]\n") + f"{origin}{name} = {toml_value(value)}\n"
    return "\n".join(sections.values())
