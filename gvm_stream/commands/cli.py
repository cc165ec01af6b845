"""The command line of gvm-stream. Heavy imports happen after the arguments are parsed, so that `--help` answers at
once."""

from __future__ import annotations

import argparse
import errno
import logging
import os
import select
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from gvm_stream.commands.arguments import add_config_argument, config_path
from gvm_stream.commands.compare.commands import add_command as add_compare_command
from gvm_stream.commands.config import add_command as add_config_command
from gvm_stream.commands.dashboards import add_command as add_dashboards_command
from gvm_stream.commands.doctor.commands import add_command as add_doctor_command
from gvm_stream.commands.export import add_command as add_export_command
from gvm_stream.commands.help import describe
from gvm_stream.commands.init import add_command as add_init_command
from gvm_stream.commands.keys import add_commands as add_keys_commands
from gvm_stream.commands.prompts import add_command as add_prompts_command
from gvm_stream.commands.report import add_command as add_report_command
from gvm_stream.commands.rollouts import add_command as add_rollouts_command
from gvm_stream.commands.simulate.commands import add_command as add_simulate_command
from gvm_stream.commands.verify.commands import add_commands as add_verify_commands
from gvm_stream.commands.watch.commands import add_status_command, add_top_command
from gvm_stream.common.files import require_access
from gvm_stream.dependencies.own_version import own_version
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import ConfigError, GvmStreamError
from gvm_stream.runner.export import checkpoint_of, learner_folder

if TYPE_CHECKING:
    from gvm_stream.config import Config
    from gvm_stream.config.file import Resolved

OVERRIDES = (
    "any key of the configuration can be overridden by --section.key=value, for example --run.steps=50, or "
    "--allocation.variance_target=0.5 for half the sampling variance of equal groups"
)


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}; see {self.prog} --help")


class ShowVersion(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> NoReturn:
        sys.stdout.write(f"{parser.prog} {own_version()}\n")
        parser.exit()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit status: 0 for success, 2 for a wrong configuration or wrong data, 130 if
    interrupted, also by a reader of the output that has gone (`| head`), and 1 for any other error."""
    try:
        try:
            return _run_command(arguments)
        finally:
            if sys.stdout:  # there is none if it was closed before the start
                sys.stdout.flush()
    except BrokenPipeError:
        if not _stdout_is_closed():
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for what Python still writes at its end
        return 130
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        sys.stderr.write(f"error: {error.strerror}{f': {error.filename}' if error.filename else ''}\n")
        return 1


def _stdout_is_closed() -> bool:
    """Return whether standard output is a pipe whose other end is closed."""
    poll = select.poll()
    poll.register(sys.stdout, 0)
    return bool(poll.poll(0))


def _run_command(arguments: Sequence[str] | None) -> int:
    hide_unmatched()
    try:
        words = sys.argv[1:] if arguments is None else arguments
        for word in words:
            if word.encode(errors="replace").decode() != word:
                raise ConfigError(f"the argument {word} is not UTF-8 text")
        rest, overrides = split_overrides(words)
        options, unknown = _parser().parse_known_args(rest)
        if unknown:
            raise ConfigError(f"unknown argument {unknown[0]!r}; {OVERRIDES}")
        return int(options.command(options, overrides))
    except Exception as error:
        from gvm_stream.common.processes.start_failures import VARIABLE, note_releases, report_failure

        report_failure(error)
        if not isinstance(error, GvmStreamError):
            if VARIABLE not in os.environ:  # or else the parent says it
                note_releases(error)
            raise
        sys.stderr.write(f"error: {error}\n")
        return error.exit_status
    except KeyboardInterrupt:
        return 130


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="gvm-stream",
        description="Reinforcement learning with verifiable rewards: an asynchronous stream with an online allocator.",
        epilog=OVERRIDES,
    )
    parser.add_argument("--version", action=ShowVersion, nargs=0, help="show the version, with its commit, and exit")
    verbs = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")

    for name, set_up, takes_keys, summary in (
        ("init", add_init_command, True, "write a configuration for your model and your data"),
        ("run", _add_run, True, "run allocator, learner and producers on this machine"),
        ("allocator", partial(_add_resumable, _allocator), True, "decide what is sampled, and collect the batches"),
        ("learner", _add_learner, True, "train on the batches, and publish new weights"),
        ("producer", _add_producer, True, "generate and score rollouts; start as many as you like"),
        ("eval", _add_eval, True, "measure the held-out accuracy of a checkpoint"),
        ("verify", add_verify_commands, True, "check gold answers, explain a verdict, measure a verifier"),
        ("keys", add_keys_commands, False, "manage the keys of processes that may join a run over a network"),
        ("simulate", add_simulate_command, False, "compare allocation policies in a simulated world or on records"),
        ("doctor", add_doctor_command, True, "check a machine before a run costs money"),
        ("status", add_status_command, True, "print the current state of a run in progress"),
        ("report", add_report_command, False, "write an HTML page about a run"),
        ("compare", add_compare_command, False, "compare runs, or a configuration with and without allocation"),
        ("export", add_export_command, True, "write the model of a run for serving"),
        ("rollouts", add_rollouts_command, True, "show prompts of a run with their responses and verdicts"),
        ("prompts", add_prompts_command, False, "list the prompts of a run: active, solved or hopeless"),
        ("top", add_top_command, True, "watch a run in progress live"),
        ("dashboards", add_dashboards_command, False, "write dashboards for Grafana and alerts for Prometheus"),
        ("config", add_config_command, True, "print the resolved configuration and what it implies"),
    ):
        set_up(verb := verbs.add_parser(name, help=summary, epilog=OVERRIDES if takes_keys else None))
        describe(verb, summary)
    return parser


def _add_run(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("file", nargs="?", type=Path, help="configuration in TOML, or a run directory to continue")
    add("--example", metavar="NAME", help="run an example of this package, such as arithmetic")
    add("--resume", type=Path, metavar="DIR", help="continue the run in this directory")
    add("--plain", action="store_true", help="print plain lines instead of live progress")
    add("--show-prints", action="store_true", help="show what reward functions print")
    add("--show-completions", type=int, default=0, metavar="N", help="print N rollouts of recent batches")
    parser.set_defaults(command=_run)


def _add_resumable(command: Callable[[argparse.Namespace, list[str]], int], parser: argparse.ArgumentParser) -> None:
    add_config_argument(parser)
    parser.add_argument("--resume", action="store_true", help="continue from the newest checkpoint in run.dir")
    parser.add_argument("--supervised", action="store_true", help=argparse.SUPPRESS)
    parser.set_defaults(command=command)


def _add_restarts(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--restarts", type=int, default=0, metavar="N", help="start it again if it dies, N times")
    parser.add_argument("--parent", type=int, help=argparse.SUPPRESS)


def _add_learner(parser: argparse.ArgumentParser) -> None:
    _add_resumable(_learner, parser)
    _add_restarts(parser)


def _add_producer(parser: argparse.ArgumentParser) -> None:
    add_config_argument(parser)
    parser.add_argument("--name", default="", help="name of this producer (default: host and process id)")
    _add_restarts(parser)
    parser.set_defaults(command=_producer)


def _add_eval(parser: argparse.ArgumentParser) -> None:
    add_config_argument(parser)
    parser.add_argument(
        "--checkpoint",
        type=Path,
        metavar="DIR",
        help="model or adapter (default: the last of a run directory, or model.path)",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.set_defaults(command=_eval)


def split_overrides(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments into those for argparse and the overrides, which have the form `--a.b=value` or
    `--a.b value`. argparse would take the `value` of the second form for a file."""
    rest: list[str] = []
    overrides: list[str] = []
    words = iter(arguments)
    for word in words:
        key, equals, _ = word.partition("=")
        if not key.startswith("--") or "." not in key:
            rest.append(word)
        elif equals:
            overrides.append(word)
        else:
            value = next(words, None)
            if value is None:
                raise ConfigError(f"{word} has no value; {OVERRIDES}")
            overrides.append(f"{word}={value}")
    return rest, overrides


def _load(path: Path, overrides: list[str], *, joins: bool = False) -> Resolved:
    from gvm_stream.config.file import resolve_config, resolve_joining
    from gvm_stream.config.sources import named_sources
    from gvm_stream.models.hub import check_hub_for
    from gvm_stream.models.in_runs import is_run

    resolved = (resolve_joining if joins else resolve_config)(path, overrides)
    for source in filter(None, (resolved.config.model.path, resolved.config.learner.teacher)):
        if not is_run(Path(source)):  # of which only a checkpoint is read
            require_access(Path(source))
    check_hub_for(*named_sources(resolved.config))
    return resolved


def _load_for_process(path: Path, overrides: list[str], *, joins: bool = False) -> Resolved:
    """Return the configuration of an allocator, a learner or a producer, with the run's own copies of models."""
    from gvm_stream.runner.own_models import for_one_process

    resolved = _load(path, overrides, joins=joins)
    return resolved._replace(config=for_one_process(resolved.config, path.parent))


def _logging(name: str, role: str, config: Config) -> AbstractContextManager[None]:
    """Log to standard error from now on, and in the returned context also to the run directory."""
    from gvm_stream.common.processes.logs import also_logging_to, set_up_logging

    set_up_logging(name or role, role, form=config.run.log_format)
    path = Path(config.run.dir, "logs", f"{_process_name(name, role).replace('/', '-')}.log")
    return also_logging_to(path, name or role, role, config.run.log_format)


def _process_name(name: str, role: str) -> str:
    return name if name.startswith(role) else f"{role}-{name or f'{socket.gethostname()}-{os.getpid()}'}"


@contextmanager
def _timeline(process: str, config: Config) -> Iterator[None]:
    """Record the timeline of this process, if the configuration asks for it."""
    from gvm_stream.common.processes import timeline

    with timeline.recording(Path(config.run.dir), process) if config.metrics.timeline else nullcontext():
        timeline.begin(timeline.MAIN, "imports")
        yield


def _run(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.commands.arguments import example_file
    from gvm_stream.runner.display.progress import ExtraOutput
    from gvm_stream.runner.named_checkpoint import run_to_resume
    from gvm_stream.runner.run import run

    if [options.file, options.example, options.resume].count(None) != 2:
        raise ConfigError(
            "give either a configuration file, or --example NAME, or --resume DIR with the directory of a run"
        )
    from gvm_stream.common.processes.logs import show_warnings

    show_warnings()
    resume = options.resume or (options.file if options.file and options.file.is_dir() else None)
    resume = resume and run_to_resume(resume, overrides)
    path = resume / "config.json" if resume else options.file or example_file(options.example)
    extra = ExtraOutput(options.show_prints, options.show_completions)
    config, origins = _load(path, overrides)
    return run(config, resume=resume, plain=options.plain, extra=extra, origins=origins)


def _joined(options: argparse.Namespace, overrides: list[str]) -> Path:
    """Return the configuration file or run directory of an allocator or learner, for which a checkpoint may stand."""
    path = config_path(options)
    if options.resume and path.is_dir():
        from gvm_stream.runner.named_checkpoint import run_to_resume

        return run_to_resume(path, overrides)
    return path


def _allocator(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.broker.main import main as run_allocator

    config, origins = _load_for_process(_joined(options, overrides), overrides, joins=options.resume)
    require_access(Path(config.run.dir) / "allocator", write=True)
    with _logging("allocator", "allocator", config), _timeline("allocator", config):
        if options.supervised:
            run_allocator(config, resume=options.resume, supervised=True)
        else:
            from gvm_stream.config.dotted_keys import values_of
            from gvm_stream.config.recommended import departure
            from gvm_stream.runner.display.allocator_log import AllocatorLog

            if method := departure(values_of(config)):
                logging.getLogger(__name__).info("method: %s", method)

            display = AllocatorLog(config.run.log_format)
            run_allocator(config, resume=options.resume, supervised=False, origins=origins, display=display)
    return 0


def _prepare_restarts(options: argparse.Namespace) -> None:
    """Check `--restarts`, and make a process that was started by that option end with its parent."""
    if options.restarts < 0:
        raise ConfigError(f"--restarts {options.restarts}: expected 0 or more")
    if options.parent:
        from gvm_stream.common.processes.system import end_with_parent

        end_with_parent(signal.SIGTERM, options.parent)


def _learner(options: argparse.Namespace, overrides: list[str]) -> int:
    _prepare_restarts(options)
    if options.restarts and not options.resume:
        raise ConfigError(f"--restarts {options.restarts}: expected --resume too, to continue from the last checkpoint")
    if options.restarts and "WORLD_SIZE" in os.environ:
        raise ConfigError(f"--restarts {options.restarts} under torchrun: expected torchrun's --max-restarts instead")
    config, origins = _load_for_process(path := _joined(options, overrides), overrides, joins=True)
    require_access(Path(config.run.dir) / "checkpoints")
    with _logging("learner", "learner", config):
        if options.restarts:
            from gvm_stream.runner.launch import keep_running

            return keep_running(["learner", f"--config={path}", "--resume", *overrides], options.restarts)
        from gvm_stream.learner.no_model import require_learners_model
        from gvm_stream.runner.launch import launch, log_forecast, ranks_to_start
        from gvm_stream.runner.preflight import preflight
        from gvm_stream.stream.protocol.membership import Membership

        membership = Membership(config, "learner")
        if not options.supervised and os.environ.get("RANK", "0") == "0":
            require_learners_model(config, membership)
        if not options.supervised:  # or else the supervisor has done it, on this machine
            preflight(config, learner_only=True)
        if (ranks := ranks_to_start(config)) > 1:
            resume = ["--resume"] * options.resume
            return launch(config, ranks, ["learner", f"--config={path}", *overrides, *resume])
        if not options.supervised and os.environ.get("RANK", "0") == "0":
            log_forecast(config)
        with _timeline(f"learner-{os.environ['RANK']}" if "RANK" in os.environ else "learner", config):
            from gvm_stream.learner.checkpoints.retention import limit_is_given
            from gvm_stream.learner.main import main as run_learner

            given = limit_is_given(origins)
            return run_learner(config, resume=options.resume, membership=membership, limit_given=given)


def _renumbered_folder(config: Config) -> Path | None:
    """Return the folder of the only run in progress beside `run.dir`, if the run in `run.dir` itself has finished.
    `gvm-stream run` has numbered it, and a further producer may be started from the same file."""
    from gvm_stream.config.stream import AUTO
    from gvm_stream.stream.protocol.local_address import runs_in_progress
    from gvm_stream.stream.protocol.membership import Membership

    membership = Membership(config, "producer")
    finished = membership.earlier_ending and membership.is_final(membership.earlier_ending)
    folders = runs_in_progress(membership.folder) if finished and config.stream.address == AUTO else []
    return folders[0] if len(folders) == 1 else None


def _producer(options: argparse.Namespace, overrides: list[str]) -> int:
    _prepare_restarts(options)
    config = _load(config_path(options), overrides).config
    if config_path(options).suffix == ".toml" and (folder := _renumbered_folder(config)):
        overrides = [*overrides, f"--run.dir={folder}"]
    config = _load_for_process(config_path(options), overrides).config
    with _logging(options.name, "producer", config):
        if options.restarts:
            from gvm_stream.runner.launch import keep_running

            given = [f"--config={config_path(options)}", f"--name={options.name}", *overrides]
            return keep_running(["producer", *given], options.restarts)
        from gvm_stream.models.files import require_model
        from gvm_stream.stream.protocol.membership import Membership

        membership = Membership(config, "producer")
        require_model(config.model.source)
        with _timeline(_process_name(options.name, "producer"), config):
            from gvm_stream.common.processes import timeline
            from gvm_stream.producers.main import main as run_producer

            timeline.switch(timeline.MAIN, "join and prepare the engine")
            return run_producer(config, options.name, membership)


def _eval(options: argparse.Namespace, overrides: list[str]) -> int:
    config = _load(config_path(options), overrides).config
    from gvm_stream.commands.eval import evaluate

    path = config_path(options)
    checkpoint = options.checkpoint or (checkpoint_of(learner_folder(path, config)) if path.is_dir() else None)
    if checkpoint:
        require_access(checkpoint)
    sys.stdout.write(evaluate(config, checkpoint, as_json=options.json, source=path) + "\n")
    return 0
