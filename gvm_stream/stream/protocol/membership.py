"""Which run a process belongs to, by its configuration and its run directory, and whether that run has ended.

Processes on different hosts need not share a directory, so no single value names a run. `peers.joining` has the rule.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
from contextlib import suppress
from pathlib import Path

import msgspec

from gvm_stream.common.files import checkpoint_folders, write_atomically
from gvm_stream.common.processes.deadline import Deadline
from gvm_stream.config import BUDGETS, Config
from gvm_stream.errors import RefusedError, RunOver, StreamError
from gvm_stream.stream.protocol.messages import Role, RunIdentity

RUN_ID = Path("allocator", "run-id")
LEARNERS_RUN_ID = Path("run-id")
"""Copy of the id in the directory of a learner that does not share the allocator's."""
ENDING = Path("allocator", "ending.json")
OF_MACHINE = (
    *("device", "threads", "ranks", "reduce_gradients", "micro_batch_tokens", "gradient_checkpointing", "attention"),
    *("prefix_trees", "compile", "offload_activations", "offload_state", "checkpoint_every", "keep_checkpoints"),
    *("checkpoint_s", "weights_dir", "keep_every", "recompute_above_tokens"),
)
"""Keys of [learner] that fit it to its machine, and make no other experiment."""


class RunEnding(msgspec.Struct, frozen=True):
    """The content of `ENDING`, which exists from the end of an allocator until the start of the next."""

    outcome: str
    """That of the report, or `refused` if configuration or data have kept a new run from beginning."""
    reason: str
    budgets: dict[str, float]
    nonce: str
    """Distinguishes two endings with the same reason."""


def run_identity(config: Config, run_id: str = "") -> RunIdentity:
    values = {f"run.{name}": getattr(config.run, name) for name in ("seed", "recipe", "steps")}
    values["data.train"] = config.data.train
    for section in ("learner", "allocation"):
        keys = msgspec.to_builtins(getattr(config, section))
        values |= {f"{section}.{name}": value for name, value in keys.items() if name not in OF_MACHINE}
    texts = {key: msgspec.json.encode(value, order="sorted").decode() for key, value in values.items()}
    settings = {key: re.sub(r'[^"]*/', "", text.replace('/"', '"')) for key, text in texts.items()}  # no folders
    folder = str(Path(config.run.dir).resolve()).encode(errors="replace").decode()
    return RunIdentity(host=socket.gethostname(), folder=folder, stored_id=run_id, settings=settings)


def open_run(config: Config) -> RunIdentity:
    """Return the identity of the allocator's run, which gets an id if it has none, and is no longer over."""
    folder = Path(config.run.dir)
    if not (run_id := _read_id(folder / RUN_ID)):
        write_atomically(folder / RUN_ID, (run_id := secrets.token_hex(8)).encode())
    (folder / ENDING).unlink(missing_ok=True)
    return run_identity(config, run_id)


def record_ending(config: Config, outcome: str, reason: str) -> None:
    """Leave word for the processes that come too late to be told. Without it, they wait for `stream.progress_s`."""
    ending = RunEnding(outcome, reason, _budgets(config), secrets.token_hex(8))
    with suppress(StreamError):
        write_atomically(Path(config.run.dir) / ENDING, msgspec.json.encode(ending))


def is_open(folder: Path) -> bool:
    """Return whether the run's last allocator has recorded no ending, because it still runs or was killed. A report in
    `folder` is then that of an earlier start. Runs without an id recorded no endings, and do not count as open."""
    return os.path.exists(folder / RUN_ID) and not os.path.exists(folder / ENDING)


class Membership:
    """The run of a producer or learner. Create it before the heavy imports: the run may end during those."""

    def __init__(self, config: Config, role: Role) -> None:
        self._config, self._role, self._folder = config, role, Path(config.run.dir)
        self._joined = self._reward_code = ""
        self.deadline = Deadline.of_process()
        self.earlier_ending = self._ending()
        """How the run had ended before this process began. It may be about to be resumed."""

    @property
    def folder(self) -> Path:
        return self._folder

    def identity(self) -> RunIdentity:
        stored = _read_id(self._folder / RUN_ID)
        if self._role == "learner" and not stored and checkpoint_folders(self._folder / "checkpoints"):
            self._joined = self._joined or _read_id(self._folder / LEARNERS_RUN_ID)
        identity = run_identity(self._config, stored)
        return msgspec.structs.replace(identity, joined_id=self._joined, reward_code=self._reward_code)

    def join(self, run_id: str, reward_code: str = "") -> None:
        """Belong to this run from now on. So do the checkpoints of a learner."""
        self._joined, self._reward_code, self.earlier_ending = run_id, reward_code, None
        if run_id and self._role == "learner" and not _read_id(self._folder / RUN_ID):
            with suppress(StreamError):  # the first weights will say why nothing can be written
                write_atomically(self._folder / LEARNERS_RUN_ID, run_id.encode())

    def check_not_over(self) -> None:
        """Raise RunOver if the run has ended since this process began, or has done all that its configuration asks for.
        Raise RefusedError if it could not begin."""
        ending = self._ending()
        if ending is None or self._joined not in ("", _read_id(self._folder / RUN_ID)):
            return
        if ending != self.earlier_ending or self.is_final(ending):
            raise (RefusedError if ending.outcome == "refused" else RunOver)(self.in_words(ending))

    def standing_ending(self) -> RunEnding | None:
        """Return `earlier_ending`, unless an allocator has resumed the run since."""
        return self.earlier_ending if self.earlier_ending == self._ending() else None

    def is_final(self, ending: RunEnding) -> bool:
        budgets = dict.fromkeys(BUDGETS, 0) | ending.budgets  # an earlier release had fewer
        return (ending.outcome, budgets) == ("finished", _budgets(self._config))

    def in_words(self, ending: RunEnding) -> str:
        what = {"refused": "could not begin", "interrupted": "was stopped"}.get(ending.outcome, f"has {ending.outcome}")
        return f"the run in {self._folder} {what}: {ending.reason}"

    def _ending(self) -> RunEnding | None:
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((self._folder / ENDING).read_bytes(), type=RunEnding)
        return None


def _budgets(config: Config) -> dict[str, float]:
    return {key: getattr(config.run, key) for key in ("steps", *BUDGETS)}


def _read_id(path: Path) -> str:
    with suppress(OSError):
        return path.read_text(errors="replace").strip()
    return ""
