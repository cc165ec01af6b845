"""`gvm-stream dashboards DIR` writes out the files for Grafana and Prometheus that are installed with the package."""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import ConfigError, plain

HERE = Path(__file__).parent
"""Parent of the folders grafana and prometheus, which in a checkout are links to those of ops/."""
SETTINGS = "prometheus/prometheus.yml"
"""Users edit this file, so it is never replaced."""
ALERTS = "prometheus/alerts.yml"
RUNBOOK = "docs/operating.md"
"""Where the links of the alerts lead, from the root of a checkout."""
HOST = r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::\d+)?"
PAGE = re.compile(rf"https?://{HOST}(?:[/?](?:[\w.~:/?@!$&'()*+,;=\[\]-]|%[0-9A-Fa-f]{{2}})*)?", re.ASCII)
"""A web address without a fragment or a password. It has no braces, which Prometheus would run as a template, and
nothing that ends a double-quoted text of YAML."""


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream dashboards`."""
    parser.add_argument("folder", type=Path, metavar="DIR", help="where to write the folders grafana and prometheus")
    parser.add_argument(
        "--runbook-url", metavar="URL", help=f"address at which your team reads {RUNBOOK}, for the links of the alerts"
    )
    parser.set_defaults(command=_dashboards)


def _dashboards(options: argparse.Namespace, overrides: list[str]) -> int:
    if overrides:
        raise ConfigError(f"{overrides[0]} has no meaning here: the files are the same for every run")
    if options.runbook_url is not None and not PAGE.fullmatch(options.runbook_url):
        raise ConfigError(
            f"--runbook-url = {options.runbook_url!r} is no address of a page; expected one like "
            f"https://example.org/gvm-stream/{RUNBOOK}, without a password or a #, and with spaces, quotes, braces and "
            "other special characters percent-encoded"
        )
    sources = [*sorted(HERE.glob("grafana/*.json")), HERE / ALERTS]
    if not (options.folder / SETTINGS).exists():
        sources.append(HERE / SETTINGS)
    for source in sources:
        target, content = options.folder / source.relative_to(HERE), source.read_bytes()
        if source == HERE / ALERTS and options.runbook_url:
            content = _with_runbook(content.decode(), options.runbook_url).encode()
        try:
            write_atomically(target, content)
        except OSError as error:
            raise ConfigError(f"{target} cannot be written: {error.strerror}") from error
        sys.stdout.write(plain(str(target)) + "\n")
    return 0


def _with_runbook(alerts: str, url: str) -> str:
    """Return the rules with links to the sections of the page at `url`."""
    link = re.compile(rf"runbook_url: {re.escape(RUNBOOK)}(#\S+)")
    return link.sub(lambda found: f'runbook_url: "{url}{found[1]}"', alerts)
