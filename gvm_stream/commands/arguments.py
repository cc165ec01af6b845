"""Shared command-line arguments, which name a configuration file, a run or an example."""

from __future__ import annotations

import argparse
from pathlib import Path

from gvm_stream.errors import ConfigError

EXAMPLES = Path(__file__).with_name("examples")
"""Folder of the examples: a link in a checkout, and a copy in an installed package."""


def add_config_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE", help="configuration in TOML, or a run directory")
    parser.add_argument("--config", type=Path, metavar="FILE", help="the same as the argument")


def config_path(options: argparse.Namespace) -> Path:
    """Return the path that was given in one of the two ways."""
    if (options.file is None) == (options.config is None):
        raise ConfigError("give one configuration file or run directory; see --help")
    path: Path = options.file or options.config
    return path


def example_file(name: str) -> Path:
    """Return the configuration file of an example, whose data and model are beside it."""
    files = {path.stem: path for path in sorted(EXAMPLES.glob("*.toml"))}
    if name not in files:
        raise ConfigError(f"there is no example {name!r}; there are {', '.join(files)}")
    return files[name]
