"""Checkpoints that are either complete or not there at all.

`root/step-000123/` is a Hugging Face folder (model and tokenizer) with three additions: `trainer/`, `state.json` (step
and version) and `manifest.json` (sizes and checksums of the files). `trainer/` has the optimiser's moments, counters
and random states in the format of torch.distributed.checkpoint: every rank writes its part, and any number of ranks can
read it. If an adapter is trained, the folder has the adapter in place of the model's weights.

A checkpoint is written under a hidden name in `root`, synced to disk and then renamed. After that older checkpoints are
deleted, and then the new one is announced. All ranks must have access to `root`.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from safetensors.torch import load_file
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from transformers import GenerationConfig, PreTrainedModel

from gvm_stream.common.files import checkpoint_folders, unused_name
from gvm_stream.dependencies.private_names import leaves, map_leaves
from gvm_stream.errors import ModelError, StreamError
from gvm_stream.learner.checkpoints.model_card import README
from gvm_stream.learner.checkpoints.retention import MIN_KEPT, CheckpointState, Retention, read_states, saved_to_stay
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import gather_weights, weights_of
from gvm_stream.learner.lora import adapter_weights, save_adapter
from gvm_stream.models.adapters import has_adapter
from gvm_stream.models.files import ADAPTER, base_of
from gvm_stream.models.folder_files import Files, for_adapter, with_dtype, write_description
from gvm_stream.stream.weights.adapter_file import is_adapter_file
from gvm_stream.stream.weights.checksums import checksum, checksum_like, let_read
from gvm_stream.stream.weights.tensor_file import TensorStream

log = logging.getLogger(__name__)

_PARTIAL = ".partial-"
_MANIFEST = "manifest.json"
_TRAINER = "trainer"
_EDITABLE = ("base_model_name_or_path", "revision", "inference_mode", "peft_version")
"""Keys of adapter_config.json that a resumed run does not read. It takes its base model from `model.path`."""

# torch.distributed.checkpoint warns of this when there is one rank. The filter stays on, because all threads share it.
warnings.filterwarnings("ignore", "torch.distributed is disabled, unavailable or uninitialized")


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    path: Path
    step: int
    """Number of training batches that the model was trained on."""
    version: int
    """Newest policy version when the checkpoint was saved."""


class _File(msgspec.Struct, frozen=True):
    size: int
    checksum: str = ""
    blake2b: str = ""
    """Checksum in checkpoints of the first release, which have no other."""


class _Manifest(msgspec.Struct, frozen=True):
    files: dict[str, _File]
    adapter: dict[str, Any] = {}
    """Content of adapter_config.json without the `_EDITABLE` keys. Empty in checkpoints of earlier releases."""


class Saver:
    """Writes the checkpoints of a run in a thread, one at a time. Every rank has a saver and makes the same calls."""

    def __init__(
        self,
        root: Path,
        model: PreTrainedModel,
        source: str,
        keep: int,
        ranks: Ranks,
        *,
        complete: Iterable[int],
        announce: Callable[[tuple[int, ...]], None],
        failed: Callable[[], None] = lambda: None,
        description: Callable[[], Files] = dict,
        every: int = 0,
        given: bool = False,
    ) -> None:
        """`source` is the model that the run began with. `complete` are the steps of the checkpoints that the run
        continues from. `announce` is called in the thread, on rank 0, with the steps of the checkpoints for a resume,
        and with 0 as well while there are too few. `keep`, `every` and `given` are those of `Retention`. `failed`
        is called there when a save has failed. `description` returns all files but the weights."""
        self._root, self._model, self._failed = root, model, failed
        self.retention = Retention.of_run(root, keep, every, given=given)
        self._ranks, self._announce = ranks, announce
        self._keep = self.retention.for_resume
        self._description = cache(description)  # so that no later save depends on the hub or on the folder of `source`
        self._adapter_description = cache(lambda: for_adapter(self._description()))
        self._base = base_of(source) if has_adapter(model) else ""
        # transformers refuses to save some settings. `describe` overwrites the file with the original's.
        tokens = ("bos_token_id", "eos_token_id")
        model.generation_config = GenerationConfig(**{key: getattr(model.generation_config, key) for key in tokens})
        self._complete = set(complete)
        self.size = 0
        """Bytes of a checkpoint; known on rank 0 after `check_saving`."""
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._writing: Future[None] | None = None

    def check_saving(self, trainer_state: dict[str, Any], saves: int, other_bytes: int = 0) -> None:
        """Raise `ModelError` now if something would stop the `saves` checkpoints that are to come. All files but the
        large ones are written once; for those there must be room, in a folder that all ranks see. The rest of the
        run directory is to grow by `other_bytes`."""
        folder = self._root if os.path.lexists(self._root) else self._root.parent
        trial = folder / f"{_PARTIAL}trial"
        problem = ""
        try:
            (trial / str(self._ranks.rank)).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            problem = _cause(error, folder)
        problem = next(filter(None, self._ranks.gather(problem)), "")
        if self._ranks.first and not problem:
            try:
                self._try(trial, trainer_state, min(saves, max(1, self._keep + 1 - self._replaceable)), other_bytes)
            except Exception as error:  # torch, safetensors and transformers each have their own
                problem = _cause(error, folder)
        problem = self._ranks.share(problem)
        shutil.rmtree(trial, ignore_errors=True)
        if problem:
            raise ModelError(f"checkpoints cannot be saved in {self._root}: {problem}")

    def _try(self, trial: Path, trainer_state: dict[str, Any], at_once: int, other_bytes: int) -> None:
        if not all((trial / str(rank)).exists() for rank in range(self._ranks.size)):
            raise ModelError("run.dir must be one folder that all ranks of the learner see")
        for left in set(self._root.glob(f"{_PARTIAL}*")) - {trial}:  # by a killed save
            shutil.rmtree(left, ignore_errors=True)
        self._write_model(trial, {})
        weights = _size(p for p in self._model.parameters() if p.requires_grad or not has_adapter(self._model))
        state = _size(leaf for leaf in leaves(trainer_state) if isinstance(leaf, Tensor))
        self.size = weights + state
        if at_once:
            self._require_room(trial, at_once, self.size, other_bytes)
        with (trial / "largest").open("wb") as file:
            file.truncate(max(weights, state // self._ranks.size))  # takes no room, and finds a limit on files

    def _require_room(self, trial: Path, count: int, size: int, other_bytes: int) -> None:
        run, others = self._root.parent, f"{other_bytes / 2**20:.0f} MiB of published weights and rollouts"
        same_disk = run.stat().st_dev == trial.stat().st_dev
        if count * size + other_bytes * same_disk > shutil.disk_usage(trial).free:
            beside = f", beside {others}" * same_disk
            raise ModelError(f"No space left on device for {count} of them, {size / 2**20:.0f} MiB each{beside}")
        if other_bytes > (free := shutil.disk_usage(run).free):
            raise ModelError(f'run.dir = "{run}" has {free / 2**20:.0f} MiB for {others}, unlike their own disk')

    def has_room(self, other_bytes: int) -> bool:
        """Return whether a checkpoint that `check_saving` did not plan leaves room for the next, and `other_bytes`."""
        free = shutil.disk_usage(self._root if self._root.exists() else self._root.parent).free
        return free >= self.size * (1 + (self._replaceable < self._keep)) + other_bytes

    @property
    def _replaceable(self) -> int:
        """Number of checkpoints whose room later ones get."""
        return len(self._complete - self.retention.protected)

    def save(
        self,
        step: int,
        version: int,
        trainer_state: dict[str, Any],
        *,
        copy: bool = True,
        timed: bool = False,
        last: bool = False,
    ) -> Path:
        """Begin to write `root/step-STEP`, which appears only when it is complete. After that, the checkpoints that
        `retention` does not keep are deleted. Without `copy`, it is written a tensor at a time, before this returns.

        Wait for the previous save first. Raise `ModelError` if it failed; the older checkpoints are still there in that
        case.
        """
        self.wait()
        state = self.retention.state(step, version, timed=timed, last=last)
        final = self._root / f"step-{step:06d}"
        if self._ranks.first:
            if step in saved_to_stay(read_states(self._root)) or final.is_symlink():
                _set_aside(final)
            for left in [*self._root.glob(f"{_PARTIAL}*"), final]:  # left by a killed save, damaged, or abandoned
                shutil.rmtree(left, ignore_errors=True)
        if copy:
            trainer_state = map_leaves(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), trainer_state)
        weights: dict[str, Tensor] | None = None
        if has_adapter(self._model):
            weights = adapter_weights(self._model)
        elif copy:
            weights = gather_weights(weights_of(self._model), self._ranks)
        if copy:
            # An executor holds a call's arguments beyond its result, when the next save may be copying already.
            copies = [(weights, trainer_state)]
            self._writing = self._thread.submit(lambda: self._write(final, state, *copies.pop()))
        else:
            self._ranks.gather(None)  # rank 0 has cleared the folder
            self._write(final, state, weights, trainer_state)
        return final

    def wait(self) -> None:
        """Wait until the last save is complete. Raise `ModelError` if it failed."""
        if self._writing:
            writing, self._writing = self._writing, None
            writing.result()

    def describe(self, folder: Path, dtype: str) -> None:
        """Write all files but the weights to a folder, for weights of `dtype`."""
        write_description(with_dtype(self._description(), dtype), folder)

    def write_adapter(self, published: Path, folder: Path) -> bool:
        """Write a published file to a folder in the form of a checkpoint if it is an adapter, and return whether."""
        if found := is_adapter_file(published):
            self._write_model(folder, load_file(published))
        return found

    def finish(self) -> None:
        """Delete the reserve checkpoint. Call this when the run has ended and the last save is complete."""
        if self._ranks.first and self._keep == MIN_KEPT and self._complete:
            self._delete_all_but({max(self._complete)})

    def close(self) -> None:
        self._thread.shutdown()

    def _write_model(self, folder: Path, weights: dict[str, Tensor]) -> None:
        if has_adapter(self._model):
            save_adapter(self._model, folder, weights, base=self._base)
            write_description(self._adapter_description(), folder)
        else:
            self._model.save_pretrained(folder, state_dict=weights)
            self.describe(folder, "float32")
        for file in folder.glob("*.safetensors"):
            let_read(file)

    def _write(
        self, final: Path, state: CheckpointState, weights: dict[str, Tensor] | None, trainer: dict[str, Any]
    ) -> None:
        """Without `weights`, those of the model are written as they are gathered."""
        partial = self._root / f"{_PARTIAL}{final.name}"
        try:
            partial.mkdir(parents=True, exist_ok=True)
            save(trainer, storage_writer=_writer(partial / _TRAINER, trainer), process_group=self._ranks.save)
            if self._ranks.first:
                self._write_model(partial, weights or {})
            if weights is None:
                stream = TensorStream.of(self._model, self._model)
                if self._ranks.first:
                    stream.write(partial / "model.safetensors")
                    let_read(partial / "model.safetensors")
                stream.skip()
            if self._ranks.first:
                (partial / "state.json").write_bytes(msgspec.json.encode(state))
                _seal(partial)
                partial.rename(final)
                _sync([self._root])
        except (Exception, CheckpointException) as error:  # torch, safetensors and transformers have their own
            shutil.rmtree(partial, ignore_errors=True)
            self._failed()
            cause = _cause(error, self._root)
            raise ModelError(f"checkpoint of step {state.step} cannot be saved in {self._root}: {cause}") from error
        if self._ranks.first:
            log.info("checkpoint %s", final)
            self._complete = self.retention.resumable({*self._complete, state.step}, read_states(self._root))
            self._delete_all_but(self._complete)
            # While there are fewer, the run may also have to start again from the base model, which is step 0.
            base = {0} if len(self._complete) < self._keep else set()
            self._announce(tuple(sorted({*self._complete, *base})))

    def _delete_all_but(self, steps: set[int]) -> None:
        """Archived checkpoints stay, too, even if they are damaged: their user may have removed the optimiser."""
        states, newest = read_states(self._root), max(steps)
        kept = steps | self.retention.archived({step: state for step, state in states.items() if step <= newest})
        kept |= {step for step in saved_to_stay(states) if step > newest}
        for step, path in checkpoint_folders(self._root):
            if step not in kept and not path.is_symlink():
                with suppress(OSError):  # renamed first, or what a kill leaves of it would look like a user's edit
                    shutil.rmtree(path.rename(path.with_name(f"{_PARTIAL}{path.name}")))


def complete_checkpoints(root: Path, limit: int | None = None) -> list[Checkpoint]:
    """Return up to `limit` checkpoints whose files all match the manifest, newest first. Every byte of them is read.

    Damaged checkpoints are skipped with a warning.
    """
    found: list[Checkpoint] = []
    for step, path in reversed(checkpoint_folders(root)):
        if len(found) == limit:
            break
        if damage := damage_of(path):
            log.warning("checkpoint %s is passed over: %s", path, damage)
        else:
            state = msgspec.json.decode((path / "state.json").read_bytes(), type=CheckpointState)
            found.append(Checkpoint(path=path, step=step, version=state.version))
    return found


@contextmanager
def naming_damage(root: Path, complete: Iterable[Checkpoint]) -> Iterator[None]:
    """Turn the allocator's refusal of the `complete` checkpoints, in the block, into a ModelError with the file and the
    cause for each newer one."""
    try:
        yield
    except StreamError as error:
        if "none of the checkpoints" not in str(error):
            raise
        newest = max((checkpoint.step for checkpoint in complete), default=0)
        damaged = [(path, damage_of(path)) for step, path in reversed(checkpoint_folders(root)) if step > newest]
        if not (causes := "; ".join(f"in {path}, {damage}" for path, damage in damaged if damage)):
            raise
        causes += f"; that of step {newest} is intact, but too old for the allocator's spool" * bool(newest)
        raise ModelError(
            f"the run has no intact checkpoint to resume from: {causes}; restore the files as they were saved, or "
            "begin a new run, with a checkpoint as model.path if its weights are intact"
        ) from error


def set_aside(root: Path, start: int) -> None:
    """Rename the checkpoints that are newer than the step from which the run continues, intact or not, so that no
    later start uses them and no save replaces them."""
    for step, path in checkpoint_folders(root):
        if step > start:
            _set_aside(path)


def _set_aside(checkpoint: Path) -> None:
    folder = checkpoint.rename(unused_name(checkpoint.with_name(f"left-{checkpoint.name}")))
    log.warning("the run continues from before checkpoint %s: it is now %s", checkpoint, folder.name)


def read_trainer_state(checkpoint: Path, state: dict[str, Any], ranks: Ranks) -> None:
    """Replace the values of `state` by those of the checkpoint; tensors are changed in place. Only keys that
    `state` has are read, so a new trainer must have them all. Those that were not saved are removed."""
    reader = FileSystemReader(checkpoint / _TRAINER)
    saved = {key.partition(".")[0] for key in reader.read_metadata().state_dict_metadata}
    for key in [key for key in state if key not in saved]:
        del state[key]
    load(state, storage_reader=reader, process_group=ranks.talk)


def _writer(folder: Path, state: dict[str, Any]) -> FileSystemWriter:
    """torch keeps all tensors of a file in main memory until it is closed, so each one on a GPU gets its own. Copying
    ahead would open a context on GPU 0 in the thread of every rank."""
    on_gpu = any(isinstance(leaf, Tensor) and leaf.is_cuda for leaf in leaves(state))
    return FileSystemWriter(folder, single_file_per_rank=not on_gpu, per_thread_copy_ahead=0)


def _size(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def _seal(folder: Path) -> None:
    """Write the manifest and sync all files to disk."""
    files = {str(p.relative_to(folder)): p for p in sorted(folder.rglob("*")) if p.is_file()}
    sums = {name: _File(p.stat().st_size, checksum(p)) for name, p in files.items() if name != README}
    manifest = _Manifest(sums, _adapter_settings(folder) if ADAPTER in files else {})
    (folder / _MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    _sync([*files.values(), folder / _MANIFEST, folder / _TRAINER, folder])


def damage_of(path: Path, *, model_only: bool = False) -> str:
    """Return the first damaged file of a checkpoint folder with the cause, or an empty string if it is intact. With
    `model_only`, the optimiser's state is not checked."""
    try:
        manifest = msgspec.json.decode((path / _MANIFEST).read_bytes(), type=_Manifest)
        for name, file in manifest.files.items():
            if name == ADAPTER:
                if edit := _adapter_edit(path, manifest.adapter):
                    return edit
            elif not (model_only and Path(name).parts[0] == _TRAINER):
                size, expected = (path / name).stat().st_size, file.checksum or file.blake2b
                if size != file.size:
                    return f"{name} has {size} bytes, expected {file.size}"
                if checksum_like(expected, path / name) != expected:
                    return f"{name} has another checksum than its manifest says"
    except OSError as error:
        return f"{os.path.relpath(error.filename, path) if error.filename else path.name}: {error.strerror}"
    except msgspec.MsgspecError as error:
        return f"{_MANIFEST} cannot be read: {error}"
    return "" if "state.json" in manifest.files else f"{_MANIFEST} does not list state.json"


def _adapter_settings(folder: Path) -> dict[str, Any]:
    settings = msgspec.json.decode((folder / ADAPTER).read_bytes(), type=dict[str, Any])
    return {key: value for key, value in settings.items() if key not in _EDITABLE}


def _adapter_edit(folder: Path, saved: dict[str, Any]) -> str:
    """Return the first difference between adapter_config.json and its `saved` settings, or an empty string. Formatting
    and the order of lists do not count, since peft may have written the file again."""
    try:
        found = _adapter_settings(folder)
    except msgspec.MsgspecError as error:
        return f"{ADAPTER} cannot be read: {error}"
    for key, value in saved.items():
        now, before = (sorted(one, key=str) if isinstance(one, list) else one for one in (found.get(key), value))
        if now != before:
            return f"{ADAPTER} has {key} = {json.dumps(now)}, expected {json.dumps(before)}"
    return ""


def _sync(paths: list[Path]) -> None:
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _cause(error: BaseException, root: Path) -> str:
    """Return the cause of a failed save in a few words; if torch has wrapped the error, that of the original."""
    while isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    origin = error if isinstance(error, OSError) else error.__context__
    text = origin.strerror if isinstance(origin, OSError) and origin.strerror else str(error).partition("\n")[0]
    free = shutil.disk_usage(root if root.is_dir() else root.anchor or ".").free
    return f"{text} ({free / 2**20:.0f} MiB free there)"
