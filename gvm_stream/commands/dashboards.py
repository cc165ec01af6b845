"""`gvm-stream dashboards DIR` writes out the files for Grafana and Prometheus that are installed with the package."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from gvm_stream.errors import ConfigError, plain
from gvm_stream.files import write_atomically

HERE = Path(__file__).parent
"""Parent of the folders grafana and prometheus, which in a checkout are links to those of ops/."""
SETTINGS = "prometheus/prometheus.yml"
"""Users edit this file, so it is never replaced."""


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream dashboards`."""
    parser.add_argument("folder", type=Path, metavar="DIR", help="where to write the folders grafana and prometheus")
    parser.set_defaults(command=_dashboards)


def _dashboards(options: argparse.Namespace, overrides: list[str]) -> int:
    if overrides:
        raise ConfigError(f"{overrides[0]} has no meaning here: the files are the same for every run")
    sources = [*sorted(HERE.glob("grafana/*.json")), HERE / "prometheus/alerts.yml"]
    if not (options.folder / SETTINGS).exists():
        sources.append(HERE / SETTINGS)
    for source in sources:
        target, content = options.folder / source.relative_to(HERE), source.read_bytes()
        try:
            write_atomically(target, content)
        except OSError as error:
            raise ConfigError(f"{target} cannot be written: {error.strerror}") from error
        sys.stdout.write(plain(str(target)) + "\n")
    return 0
