"""What the commands share: the argument that names a configuration, and the check that its files may be used."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from gvm_stream.errors import ConfigError


def add_config_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE", help="configuration in TOML, or a run directory")
    parser.add_argument("--config", type=Path, metavar="FILE", help="the same as the argument")


def config_path(options: argparse.Namespace) -> Path:
    """Return the path that was given in one of the two ways."""
    if (options.file is None) == (options.config is None):
        raise ConfigError("give one configuration file or run directory; see --help")
    path: Path = options.file or options.config
    return path


def require_access(folder: Path, *, write: bool = False) -> None:
    """Raise ConfigError for the first file of a folder that may not be read, or written. Libraries would report it as
    missing or damaged. A folder that does not exist passes."""
    for parent, folders, files in os.walk(folder) if os.access(folder, os.R_OK) else [(str(folder), [], [])]:
        folders[:] = [name for name in folders if not name.startswith(".")]
        for path in (parent, *(os.path.join(parent, name) for name in (*folders, *files))):
            mode = os.R_OK | (os.W_OK if write else 0) | (os.X_OK if os.path.isdir(path) else 0)
            if os.path.exists(path) and not os.access(path, mode):
                raise ConfigError(f"{path} cannot be {'changed' if write else 'read'}: permission denied")
