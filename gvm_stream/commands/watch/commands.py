"""Command-line options of `gvm-stream status` and `gvm-stream top`. Heavy imports happen inside the commands."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gvm_stream.errors import ConfigError, StreamError, plain
from gvm_stream.runner.display.report.file import REPORT, SETTINGS

if TYPE_CHECKING:
    from gvm_stream.config import Config, StreamSection


def add_status_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream status`."""
    _add_options(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.set_defaults(command=_status)


def add_top_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream top`."""
    _add_options(parser)
    parser.set_defaults(command=_top)


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("run", nargs="?", type=Path, metavar="RUN", help="directory of a run, or a configuration file")
    parser.add_argument(
        "--config", type=Path, metavar="FILE", help="configuration file: TOML, or config.json of the run"
    )
    parser.add_argument(
        "--address",
        metavar="tcp://HOST:PORT",
        help="address of the allocator (default: the default port on this machine)",
    )


def _status(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.commands.watch.directory import has_ended
    from gvm_stream.commands.watch.status import fetch_status
    from gvm_stream.runner.display.status_view import show_status
    from gvm_stream.stream.protocol.membership import is_open

    folder = _folder(options)
    if folder and has_ended(folder):
        return _show_result(folder, as_json=options.json)
    stream, run = _allocator_of(options, folder, overrides)
    try:
        status = fetch_status(stream, run)
    except StreamError as error:
        if folder is None:
            raise
        if is_open(folder) or not os.path.exists(folder / REPORT):
            raise StreamError(
                f"{error}; if the run in {folder} was killed, continue it with gvm-stream run --resume {folder}"
            ) from error
        sys.stderr.write(f"{error}; this is how the run ended last\n")
        return _show_result(folder, as_json=options.json)
    if options.json:
        _write_json(status)
    else:
        show_status(status)
    return 0


def _top(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.commands.watch.directory import has_ended
    from gvm_stream.commands.watch.top import watch

    folder = _folder(options)
    if folder and has_ended(folder):
        return _show_result(folder, as_json=False)
    watch(*_allocator_of(options, folder, overrides))
    return 0


def _folder(options: argparse.Namespace) -> Path | None:
    """Return the directory of the run, if the options name it or if RUN is one of its files."""
    given = {"RUN": options.run, "--config": options.config, "--address": options.address}
    names = [f"{name} {value}" for name, value in given.items() if value is not None]
    if len(names) > 1:
        raise ConfigError(f"give either {names[0]} or {names[1]}, not both")
    path: Path | None = options.run or options.config
    if path is None or os.path.isdir(path):
        return path
    return path.parent if options.run and path.name in (REPORT, *SETTINGS) else None


def _allocator_of(options: argparse.Namespace, folder: Path | None, overrides: list[str]) -> tuple[StreamSection, str]:
    """Return how to reach the allocator, and the name that its run must have, if that is known."""
    from gvm_stream.commands.watch.directory import settings_file
    from gvm_stream.config.file import load_config
    from gvm_stream.config.stream import AUTO
    from gvm_stream.stream.protocol.local_address import located

    if folder is None:
        return stream_of(options.run or options.config, options.address, overrides), ""
    settings = settings_file(folder)
    config = load_config(settings if os.path.exists(settings) else folder, overrides)
    return located(config.stream, folder), "" if config.stream.address == AUTO else Path(config.run.dir).name


def _show_result(folder: Path, *, as_json: bool) -> int:
    from gvm_stream.commands.watch.directory import result_of, show_result

    if as_json:
        _write_json(result_of(folder))
    else:
        show_result(folder)
    return 0


def _write_json(content: object) -> None:
    import msgspec

    sys.stdout.write(plain(msgspec.json.encode(content).decode()) + "\n")


def stream_of(config: Path | None, address: str | None, overrides: list[str]) -> StreamSection:
    """Return the [stream] settings with which the allocator can be reached. Raise ConfigError if the options do not fit
    together."""
    from gvm_stream.config.file import load_config, parse_config
    from gvm_stream.config.overrides import apply_override
    from gvm_stream.config.stream import USUAL_ADDRESS

    if config is not None and address is not None:
        raise ConfigError("give either --config FILE or --address tcp://HOST:PORT, not both")
    if config is not None:
        return _stream_of_file(load_config(config, overrides))
    raw: dict[str, Any] = {"model": {"path": "none"}, "data": {"train": "none"}}  # a configuration must have these keys
    raw["stream"] = {"address": USUAL_ADDRESS if address is None else address}
    for override in overrides:
        apply_override(raw, override)
    return parse_config(raw, "the command line").stream


def _stream_of_file(config: Config) -> StreamSection:
    """Return how to reach the run that was started from a file, whose folder may have got a number. Raise ConfigError
    if several are in progress."""
    from gvm_stream.config.stream import AUTO
    from gvm_stream.stream.protocol.local_address import located, runs_in_progress

    folders = runs_in_progress(Path(config.run.dir)) if config.stream.address == AUTO else []
    if len(folders) > 1:
        listed = " and ".join(map(str, folders))
        raise ConfigError(f"{listed} are in progress; expected one of these in place of the file")
    return located(config.stream, folders[0] if folders else config.run.dir)
