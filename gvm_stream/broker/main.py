"""Starts the allocator process and connects its parts."""

from __future__ import annotations

import logging
import os
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.completions.rollout_log import RolloutLog
from gvm_stream.broker.completions.tracking import CompletionTables
from gvm_stream.broker.costs.time_parts import read_parts, save_parts
from gvm_stream.broker.interpreter_settings import tune
from gvm_stream.broker.peers.lobby import Lobby
from gvm_stream.broker.resume.allowed_changes import SPOOL as SPOOL
from gvm_stream.broker.resume.allowed_changes import (
    changes_beyond_rows,
    check_resume,
    read_config,
    read_fingerprints,
)
from gvm_stream.broker.resume.more_data import add_rows
from gvm_stream.broker.resume.preparation import run_preparation
from gvm_stream.broker.service import serve
from gvm_stream.broker.storage.spool import MemorySpool, Spool
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool
from gvm_stream.common.files import write_atomically
from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.event_loop import run_process, set_on_signal
from gvm_stream.common.processes.logs import PROGRESS_S
from gvm_stream.common.processes.start_failures import report_working
from gvm_stream.config import Config
from gvm_stream.config.credentials import require_no_secrets
from gvm_stream.config.file import Resolved, written
from gvm_stream.config.origins import Origins
from gvm_stream.dependencies.own_version import own_version
from gvm_stream.errors import ConfigError, DataError, GvmStreamError, StreamError
from gvm_stream.methods import check_user_classes
from gvm_stream.models.files import require_model
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.metrics.trackers import Log, Tracked, open_trackers
from gvm_stream.stream.protocol.authentication import listening
from gvm_stream.stream.protocol.local_address import has_allocator, located
from gvm_stream.stream.protocol.membership import open_run, record_ending
from gvm_stream.stream.protocol.messages import Status
from gvm_stream.stream.protocol.shared_config import shared_config_of
from gvm_stream.stream.protocol.sockets import bind_further, on_one_machine
from gvm_stream.stream.report.trace import write_trace
from gvm_stream.tasks.data.prompt_store import describe, load_prompt_set, samples_heldout, save_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet

log = logging.getLogger(__name__)


class RunDisplay(Protocol):
    def show(self, status: Status) -> None:
        """Show the progress of the run."""

    def ended(self, folder: Path) -> None:
        """Show the result, from the report.json in `folder`."""


def main(
    config: Config, *, resume: bool, supervised: bool, origins: Origins | None = None, display: RunDisplay | None = None
) -> None:
    """Run the allocator process. If it is `supervised`, it also stops when its standard input is closed."""
    tune()
    timeline.switch(timeline.MAIN, "checks")
    run_process(partial(allocate, config, resume=resume, supervised=supervised, origins=origins, display=display))


async def allocate(
    config: Config, *, resume: bool, supervised: bool, origins: Origins | None = None, display: RunDisplay | None = None
) -> None:
    """Run the allocator until the run ends, then write report.json. Raise StreamError if the run failed."""
    folder = Path(config.run.dir)
    check_user_classes(config)
    if resume:
        changed = await trio.to_thread.run_sync(check_resume, config, folder)
        if not supervised:  # or else the supervisor has checked them, and a restart within its run keeps the rows
            changed += await trio.to_thread.run_sync(_add_rows_unless_running, config, folder)
        for change in changed:
            log.info("changed: %s", change)
    elif (folder / SPOOL).exists():
        raise ConfigError(
            f'run.dir = "{folder}" holds a run already: continue it with --resume, or choose another folder'
        )
    else:
        require_no_secrets(msgspec.to_builtins(config), lambda _: "of the new run")
    metrics, health = Metrics("allocator"), Health(config.stream.silence_s)
    health.waiting_for = "the prompts"
    address = located(config.stream, folder).address
    # The socket is opened first, so that an occupied port is found before any work is done.
    async with (
        listening(
            address,
            "stream.address",
            stream=config.stream,
            server="allocator",
            count=lambda reason: metrics.count("gvm_connections_refused", label=reason),
        ) as socket,
        health.turning(),
        trio.open_nursery() as signals,
    ):
        tcp_address = bind_further(socket.raw, address, folder)
        with metrics.serve(config.metrics, health):
            identity, lobby = open_run(config), Lobby(socket)
            timeline.switch(timeline.MAIN, "prepare the prompts")
            try:
                prompts = await lobby.during(partial(prepare, config, folder))
            except (ConfigError, DataError) as error:
                if not (supervised or (folder / SPOOL).exists()):  # peers of a begun run wait for the corrected command
                    record_ending(config, "refused", str(error))
                    lobby.refuse_all(f"its run could not begin: {error}")
                raise
            timeline.switch(timeline.MAIN, "open the state")
            metrics.watch_disk(folder)
            fingerprints = await lobby.during(partial(read_fingerprints, config, folder))
            spool = await trio.to_thread.run_sync(open_spool, config, folder)
            try:
                broker = Broker(
                    config,
                    shared_config_of(config),
                    prompts,
                    metrics,
                    run=folder.name,
                    now=trio.current_time(),
                    saved=await trio.to_thread.run_sync(spool.load) if config.stream.spool else None,
                    before=read_config(folder / "config.json"),
                    reward_code=fingerprints.reward_code,
                    identity=msgspec.structs.replace(identity, reward_code=fingerprints.reward_code),
                    earlier_time=read_parts(folder),
                )
                # Written only after the broker has accepted it, so that a configuration that does not fit the run does
                # not replace the one that does, and after the snapshot that no longer needs the one before.
                if (changes := broker.dispatcher.take_changes(snapshot=broker.needs_snapshot)) is not None:
                    await trio.to_thread.run_sync(spool.write, spool.prepare([changes]))
                write_atomically(folder / "config.json", written(config, for_all_hosts=True))
                fingerprints.save(folder)
                if origins:
                    Resolved(config, origins).record(folder)
                health.waiting_for = ""
                report_working()
                timeline.end(timeline.MAIN)
                log.info("gvm-stream %s", own_version())
                log.info("allocator listens on %s; run directory %s", tcp_address, folder)
                tracked = Tracked(folder, "allocator", msgspec.to_builtins(config))
                with open_trackers(config.metrics.trackers, tracked) as track:
                    for peer, hello in lobby.hellos.items():
                        broker.receive(peer, hello, trio.current_time())
                    async with trio.open_nursery() as nursery:
                        tables = CompletionTables(config, prompts, track)
                        nursery.start_soon(track_batches, broker, metrics, track, tables)
                        nursery.start_soon(keep_samples, broker, folder)
                        if config.stream.spool:
                            nursery.start_soon(keep_time_parts, broker, folder)
                        if display:
                            nursery.start_soon(show_progress, broker, display)
                        stop = trio.Event()
                        await signals.start(set_on_signal, stop)  # to the end, or a late signal would cost the report
                        if supervised:
                            nursery.start_soon(stop_with_stdin, stop)
                        await serve(broker, socket, spool, stop)
                        nursery.cancel_scope.cancel()
            finally:
                spool.close()
            content = broker.report(trio.current_time())
            timeline.end("run")
            record_ending(config, content["outcome"], content["reason"])
            report = msgspec.json.format(msgspec.json.encode(content))
            try:
                await trio.to_thread.run_sync(write_atomically, folder / "report.json", report)
            except OSError as error:
                unwritten = f"{folder / 'report.json'} cannot be written: {error.strerror}"
                raise StreamError(broker.failure or unwritten) from error
            if config.metrics.timeline and not supervised:  # the supervisor waits for the other processes first
                await trio.to_thread.run_sync(write_trace, folder)
            if display:
                await trio.to_thread.run_sync(display.ended, folder)
            if content["outcome"] != "finished" and config.stream.spool and not supervised:
                log.info("to continue the run, start all processes again, the allocator and the learner with --resume")
            if broker.failure:
                raise StreamError(broker.failure)
        signals.cancel_scope.cancel()


def _add_rows_unless_running(config: Config, folder: Path) -> list[str]:
    """A second allocator of a run is about to be refused, and must leave the prompts of the first alone."""
    return [] if has_allocator(folder) else add_rows(config, folder)


def open_spool(config: Config, folder: Path) -> Spool:
    """Return the spool on disk, or one in memory if `stream.spool` is false. If all processes are on this machine,
    none outlives its failure, so their messages need not wait for the journal to be synced."""
    if not config.stream.spool:
        return MemorySpool()
    (folder / SPOOL).parent.mkdir(parents=True, exist_ok=True)
    return SqliteSpool(folder / SPOOL, sync_all=not on_one_machine(config.stream))


async def show_progress(broker: Broker, display: RunDisplay) -> None:
    while True:
        display.show(broker.status(trio.current_time()))
        await trio.sleep(PROGRESS_S)


async def track_batches(broker: Broker, metrics: Metrics, track: Log, tables: CompletionTables | None = None) -> None:
    """Once per heartbeat, when the metrics are updated, report newly committed batches to the trackers."""
    result = 0
    while True:
        await trio.sleep(broker.config.stream.heartbeat_s)
        committed = broker.dispatcher.state.allocator.committed_steps
        if committed > result:
            track(committed, metrics.scalars())
            result = committed
            if tables:
                await tables.track(committed)


async def keep_samples(broker: Broker, folder: Path) -> None:
    """Once per heartbeat, and at the end, write the new samples of rollouts to the run directory. If that fails, the
    run continues without them."""
    if not broker.config.run.rollouts_mib:
        return
    try:
        files = RolloutLog(folder, broker.config.run.rollouts_mib << 20)
        try:
            while True:
                await trio.sleep(broker.config.stream.heartbeat_s)
                await trio.to_thread.run_sync(files.write, broker.samples.take(broker.dispatcher.state))
        except trio.Cancelled:
            files.write(broker.samples.take(broker.dispatcher.state))
            raise
    except (OSError, StreamError) as error:
        log.warning("no more rollouts are kept for people to read: %s", error)


async def keep_time_parts(broker: Broker, folder: Path) -> None:
    """Once per heartbeat, and at the end, save the division of the run's time if it has changed."""
    saved = broker.time.journaled
    try:
        while True:
            await trio.sleep(broker.config.stream.heartbeat_s)
            if saved != broker.time.journaled:
                await trio.to_thread.run_sync(save_parts, folder, saved := broker.time.journaled)
    except trio.Cancelled:
        save_parts(folder, broker.time.journaled)
        raise


async def stop_with_stdin(stop: trio.Event) -> None:
    """Set `stop` when standard input is closed. The supervisor holds the other end, which the system closes however the
    supervisor dies."""
    async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
        while await stdin.receive_some():
            pass
    stop.set()


def prepare(config: Config, folder: Path) -> PromptSet:
    """Return the prompts of the run. A resumed run uses those that it has stored, without preparing them again,
    unless the configuration of data, verifier or model has changed."""
    settings, out = folder / "allocator" / "config.json", folder / "prompts.msgpack"
    resumed = (folder / SPOOL).exists() and out.exists()
    begun = read_config(settings, folder) if resumed else None
    if begun is None or changes_beyond_rows(begun, config):
        sampled = not resumed or samples_heldout(out)
        old = {path: path.read_bytes() for path in (settings, out)} if begun else {}
        out.unlink(missing_ok=True)  # before `settings` is written, which says what the prompts were prepared from
        write_atomically(settings, written(config, for_all_hosts=True))
        try:
            run_preparation(settings, out)
        except GvmStreamError:  # the data may be gone, and these prompts all that is left of them
            for path, content in old.items():
                write_atomically(path, content)
            require_model(config.model.source)
            raise
        if not sampled:
            save_prompt_set(msgspec.structs.replace(load_prompt_set(out), sampled=False), out)
    prompts = load_prompt_set(out)
    log.info("%s", describe(prompts, config.eval.prompts).replace("\n", "; "))
    return prompts
