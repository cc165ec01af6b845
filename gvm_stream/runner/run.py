"""A whole run on this machine: the checks before it, its folder, its supervised processes, and its report."""

from __future__ import annotations

import json
import logging
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
import zmq

from gvm_stream.broker.resume.allowed_changes import (
    SPOOL,
    check_resume,
    committed_batches,
    done_notice,
    fixed_changes,
    has_budget_left,
    read_config,
    recovery_advice,
    require_same_run,
    resume_notices,
    unfinished_notice,
)
from gvm_stream.broker.resume.more_data import add_rows, more_data, require_comparable_rows
from gvm_stream.common.files import numbered_folders, require_access, write_atomically
from gvm_stream.common.processes import timeline
from gvm_stream.common.user_code import require_variables, with_secrets
from gvm_stream.config import Config, StreamSection
from gvm_stream.config.credentials import OWN_OPTIONS, require_no_secrets
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.file import Resolved, written
from gvm_stream.config.judges import api_key
from gvm_stream.config.origins import Origins
from gvm_stream.config.rules.rewards import runs_programs
from gvm_stream.config.sources import reward_models
from gvm_stream.config.stream import AUTO
from gvm_stream.config.verifier import service_token
from gvm_stream.config.wording import COMMAND_LINE, Wording
from gvm_stream.errors import ConfigError, DataError, StreamError, plain
from gvm_stream.forks.run_imports import server_for
from gvm_stream.learner.checkpoints.retention import limit_is_given, retention_notice
from gvm_stream.methods import models_of
from gvm_stream.models.files import require_cached, require_model
from gvm_stream.runner.display.progress import NO_EXTRA, ExtraOutput, Progress
from gvm_stream.runner.forecast import forecast
from gvm_stream.runner.gpus.assignment import has_local_engines
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.placement import (
    Placement,
    described,
    openmp_environment,
    visible_gpus,
)
from gvm_stream.runner.gpus.reservations import reserved
from gvm_stream.runner.own_models import delete_left_copies, keep_models, origin_of, with_kept_models
from gvm_stream.runner.preflight import preflight
from gvm_stream.runner.run_folder import NO_RUN, new_folder, resumed_folder
from gvm_stream.runner.supervisor import Supervisor
from gvm_stream.stream.protocol.keys import load_pair
from gvm_stream.stream.protocol.local_address import has_allocator
from gvm_stream.stream.protocol.own_keys import keys_folder
from gvm_stream.stream.protocol.sockets import bind_router
from gvm_stream.stream.report.trace import write_trace
from gvm_stream.stream.sizing.weights_folder import delete_published
from gvm_stream.verify.code.confinement import require_sandbox

log = logging.getLogger(__name__)


class Start(NamedTuple):
    """Results of the checks before a run."""

    changes: list[str]
    """The keys that change on a resume."""
    placements: Mapping[str, Placement]


def run(
    config: Config,
    *,
    resume: Path | None,
    plain: bool,
    embedded: bool = False,
    extra: ExtraOutput = NO_EXTRA,
    origins: Origins | None = None,
) -> int:
    """Run all processes in `run.dir`, or continue the run in `resume`. Return the exit status: 0 if the run finished,
    130 if it was interrupted. Raise GvmStreamError if it failed, or if it cannot continue as `config` says; nothing has
    changed in `resume` then. A second signal ends this process, or only the run if it is `embedded` in a program."""
    config = with_kept_models(config, resume) if resume else config
    with ExitStack() as stack:
        if resume and (done := already_done(config, stack.enter_context(resumed_folder(resume)))):
            sys.stdout.write(f"{done}\n")
            return 0
        require_variables(config)
        stack.enter_context(_fork_server(config))  # it imports while the run is checked
        changes = check_run(config, resume)
        notice = "" if resume else _unfinished_run(config)
        folder = resume or stack.enter_context(new_folder(Path(config.run.dir)))
        config = msgspec.structs.replace(config, run=msgspec.structs.replace(config.run, dir=str(folder)))
        start = Start(changes, stack.enter_context(placed(config, resume)))
        start.changes.extend(add_rows(config, resume) if resume else [])
        sys.stdout.write(notice)
        return supervise(config, start, resume=resume, plain=plain, embedded=embedded, extra=extra, origins=origins)


def _unfinished_run(config: Config) -> str:
    """Return a notice about the newest unfinished run that could continue with `config`, or an empty string."""
    for folder in reversed(numbered_folders(Path(config.run.dir))):
        before = None if has_allocator(folder) else read_config(folder / "config.json")
        now = with_kept_models(config, folder)
        same = before and before.run.recipe == now.run.recipe and not fixed_changes(before, now)
        with suppress(StreamError, OSError):
            if same and (notice := unfinished_notice(folder, f"`{COMMAND_LINE.resume(folder)}`")):
                return notice
    return ""


def _fork_server(config: Config) -> AbstractContextManager[str]:
    return server_for(openmp_environment(config), msgspec.structs.asdict(config.environment), images=config.data.images)


def already_done(config: Config, folder: Path) -> str:
    """Return a sentence that says so if the run in `folder` has done all that `config` asks for, else an empty string.
    Raise ConfigError if `config` is that of another run, or if the result is that of another reward or of fewer
    rows."""
    require_access(folder, write=True)
    require_same_run(config, folder)
    require_comparable_rows(config, folder)
    if not (done := done_notice(config, folder)) or not ((more := more_data(config, folder)) and more.added):
        return done
    size = len(more.prompts.train)
    if has_budget_left(config, folder, size / (size - more.added)):
        return ""
    raise ConfigError(
        f"{done.splitlines()[0]}, but the data have {more.added} more training prompts; expected a larger budget to "
        "continue with them"
    )


def check_run(config: Config, resume: Path | None, *, decided: bool = False) -> list[str]:
    """Return the keys that change on a resume. Raise GvmStreamError if the run is refused. No file changes. A
    configuration that has just been `decided`, as by `init`, has passed `preflight`."""
    changes = check_resume(config, resume, with_learner=True) if resume else []
    _check_secrets(config, new=not resume)
    _require_cached_models(config, weights=not resume)
    if not decided:
        preflight(config)
        require_model(config.model.source)
    _check_address(config.stream)
    if runs_programs(config):
        require_sandbox()
    return changes


def placed(config: Config, resume: Path | None) -> AbstractContextManager[dict[str, Placement]]:
    """Hold the places of the processes on this machine's GPUs. Raise ConfigError if they do not fit."""
    uses_gpus = config.producer.engine == "vllm" or {config.learner.device, config.producer.device} != {"cpu"}
    gpus = visible_gpus() if uses_gpus else []
    if not gpus and config.learner.device != "cpu" and has_local_engines(config):
        log.warning(
            "nvidia-smi lists no whole GPU (MIG or ROCm?), so devices and memory are neither divided nor checked: name "
            "them in learner.device and producer.device, and give a vLLM that shares one a gpu_memory_utilization"
        )
    return reserved(config, gpus, ["learner.lora_rank"] if resume else ())


def _require_cached_models(config: Config, *, weights: bool) -> None:
    """Without the hub, raise GvmStreamError unless the cache has all models of the run."""
    for key, source in models_of(config).items():
        require_cached(source, key, weights=weights, starting=True)
    for source in reward_models(config):
        require_cached(source, "verifier.reward_model.paths", weights=True, starting=True)


def _check_secrets(config: Config, *, new: bool) -> None:
    """Raise ConfigError if a variable with a secret is not set, or if a new run would save one of a stored run."""
    values = values_of(config)
    if new:
        require_no_secrets(values, lambda _: "of the new run")
    api_key(config.verifier.judge)
    service_token(config.verifier.http)
    for key in (prefix.rstrip(".") for prefix in OWN_OPTIONS):
        with_secrets(values[key], key)


def supervise(
    config: Config,
    start: Start,
    *,
    resume: Path | None,
    plain: bool,
    embedded: bool,
    extra: ExtraOutput = NO_EXTRA,
    wording: Wording = COMMAND_LINE,
    origins: Origins | None = None,
    notes: Sequence[str] = (),
    vllm_server: str = "",
) -> int:
    """Do the work of `run`, after `check_run`, in a `run.dir` that the caller holds. The `notes` of a call are
    appended to its log. Producers with vLLM are forks of `vllm_server`."""
    changes, placements = start
    folder = Path(config.run.dir)
    resumed_after = committed_batches(folder) if resume else None
    if not resume:
        delete_left_copies(config)
    given, config = config.model.path, keep_models(config)
    # On a resume, this file becomes config.json only after the allocator has checked that the run can continue with it.
    settings = folder / ("resumed.json" if resume else "config.json")
    write_atomically(settings, written(config))
    if origins:
        Resolved(config, origins).record(folder)
    if notes:
        _append_notes(folder / "logs" / "train.log", notes)
    with (
        timeline.recording(folder, "supervisor") if config.metrics.timeline else nullcontext(),
        _fork_server(config) as server,
        Progress(config, folder, plain=plain, extra=extra) as progress,
    ):
        for line in resume_notices(config, folder) if resume else _forecast(config, placements):
            progress.note(line)
        if config.model.path != given:
            progress.note(f"the run has its own copy of the model {origin_of(config.model.path).path}")
        for change in changes:
            progress.note(f"changed: {change}")
        if notice := retention_notice(config, given=limit_is_given(origins)):
            progress.note(notice)
        for line in described(placements):
            progress.note(line)
        supervisor = Supervisor(
            config,
            settings,
            placements,
            resume=resume is not None,
            progress=progress,
            server=server,
            vllm_server=vllm_server,
        )
        trio.run(supervisor.run, embedded)
    delete_published(config)
    if config.metrics.timeline:
        write_trace(folder)
    if not supervisor.interrupted:
        progress.check()
    report_path = folder / "report.json"
    if supervisor.interrupted and supervisor.exit_status == -signal.SIGTERM:
        progress.note("interrupted before the run began")
        return 130
    if supervisor.interrupted and supervisor.exit_status == -signal.SIGKILL and not supervisor.problem:
        return 130
    if supervisor.cannot_start:
        raise StreamError(supervisor.cannot_start)
    if supervisor.exit_status or supervisor.problem:
        problem = supervisor.problem or supervisor.allocator.last_error()
        error = DataError if supervisor.exit_status == DataError.exit_status else StreamError
        refused = error is DataError  # the same configuration would be refused again
        if refused and not resume and not (folder / SPOOL).exists():
            _clear(folder)
        begun = config.stream.spool and (folder / SPOOL).parent.exists() and not refused
        raise error(f"{problem}; {recovery_advice(config, folder, wording, resumed_after)}" if begun else problem)
    report = json.loads(report_path.read_text())
    try:
        from gvm_stream.runner.display.report.page import render  # matplotlib is slow, and checks its variables

        write_atomically(folder / "report.html", render(report, folder.name).encode())
    except (OSError, ValueError) as error:
        progress.note(f"{folder / 'report.html'} cannot be written: {getattr(error, 'strerror', error)}")
    progress.summary(report, folder, wording.resume(folder) if config.stream.spool else "")
    return 0 if report["outcome"] == "finished" else 130


def _forecast(config: Config, placements: Mapping[str, Placement]) -> list[str]:
    if "learner" not in placements:
        return forecast(config, ())
    gpus = dict.fromkeys(gpu for one in placements.values() for gpu in one.gpus)
    return forecast(changed(config, {"learner.ranks": len(placements["learner"].gpus)}), list(gpus))


def _append_notes(path: Path, notes: Sequence[str]) -> None:
    try:
        path.parent.mkdir(exist_ok=True)
        with path.open("a", encoding="utf-8") as file:
            file.writelines(f"{plain(note)}\n" for note in notes)
    except OSError as error:
        log.warning("%s cannot be written: %s", path, error.strerror)


def _clear(folder: Path) -> None:
    """Remove what a new run has written before its data were refused, so that the corrected one gets the folder."""
    for path in [path for path in folder.iterdir() if path.name not in NO_RUN]:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def _check_address(stream: StreamSection) -> None:
    """Raise the error that the allocator would raise if it cannot listen on its address, before anything is written or
    started. Otherwise the other processes could join another run that listens there before the allocator notices that
    its port is in use."""
    if stream.address == AUTO:
        if keys := keys_folder(stream):
            load_pair(keys, "allocator")
        return
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        bind_router(context, stream.address, "stream.address", stream=stream, server="allocator").close()
    finally:
        context.term()
