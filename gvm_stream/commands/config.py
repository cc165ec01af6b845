"""`gvm-stream config`: the resolved configuration and what it implies."""

from __future__ import annotations

import argparse
import io
import sys
from pathlib import Path

from gvm_stream.errors import ConfigError, plain


def add_command(config: argparse.ArgumentParser) -> None:
    config.add_argument("file", nargs="?", type=Path, help="configuration file, TOML")
    config.add_argument("--config", type=Path, metavar="FILE", dest="config", help="the same as the argument")
    config.add_argument("--json", action="store_true", help="print one JSON object")
    config.set_defaults(command=_config)


def _config(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec

    from gvm_stream.commands.preflight import preflight
    from gvm_stream.config import derived
    from gvm_stream.config.file import documented, load_config

    path = options.file or options.config
    if path is None:
        raise ConfigError("give a configuration file")
    config = load_config(path, overrides)
    preflight(config)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # TOML and JSON are, whatever the locale is
    implied = msgspec.to_builtins(derived(config))
    if options.json:
        sys.stdout.write(plain(msgspec.json.encode({"config": config, "derived": implied}).decode()) + "\n")
        return 0
    sys.stdout.write(documented(config))
    sys.stdout.write("\n# What follows from it\n")
    sys.stdout.writelines(f"# {key.replace('_', ' ')}: {value}\n" for key, value in implied.items())
    return 0
