"""The model of the best held-out evaluation, in `checkpoints/best`.

The allocator has published weights evaluated, and says with a later batch which were the best. Until then their file
is held under a second name, which survives restarts. A hard link takes no room while the published file is there.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec
from safetensors import SafetensorError

from gvm_stream.common.files import unused_name
from gvm_stream.config import EvalSection
from gvm_stream.errors import ModelError
from gvm_stream.learner.checkpoints.links import link_or_copy
from gvm_stream.stream.protocol.messages import Evaluated, Published, WeightsInfo
from gvm_stream.stream.weights.pinned import PinnedWeights

log = logging.getLogger(__name__)

_HELD = re.compile(r"evaluated-(\d+)(?:-v(\d+))?")
"""Number of batches and policy version in the name of a held file. Earlier releases leave out the version."""


class BestState(msgspec.Struct, frozen=True):
    """The content of `checkpoints/best/state.json`."""

    step: int
    version: int | None = None
    last: bool = True
    """True for the last weights of a run, which alone are averaged like those of checkpoints."""


def best_state(folder: Path) -> BestState | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / "state.json").read_bytes(), type=BestState)
    return None


class BestModel:
    """Keeps the weights of the best held-out evaluation. Every method is quick, except on a file system without hard
    links, where each evaluated model is copied."""

    def __init__(
        self,
        run: Path,
        evaluation: EvalSection,
        steps: int,
        describe: Callable[[Path], None],
        write_adapter: Callable[[Path, Path], bool] = lambda weights, folder: False,
        published: Path | None = None,
    ) -> None:
        """`steps` is the run's number of batches. `describe` writes all files but the weights to a folder.
        `write_adapter` is `Saver.write_adapter`. If weights are `published` outside the run directory, a thread
        copies the best."""
        self._write_adapter = write_adapter
        self._held, self._folder = published or run / "weights", run / "checkpoints" / "best"
        self._every, self.steps, self._describe = evaluation.every_steps, steps, describe
        self._pinned = PinnedWeights(self._held)
        self._thread = ThreadPoolExecutor(1, "best") if self._held != run / "weights" else None
        self._copying: Future[None] | None = None
        self._known: Evaluated | None = None

    def is_evaluated(self, step: int) -> bool:
        return step > 0 and (step == self.steps or (self._every > 0 and step % self._every == 0))

    def published(self, step: int, path: Path) -> None:
        """Hold the weights at `path` if they will be evaluated. They were trained on `step` batches."""
        if self.is_evaluated(step):
            try:
                link_or_copy(path, self._held / f"evaluated-{step:06d}-{path.name}")
            except OSError as error:
                log.warning("the weights after %d batches cannot be kept for the best model: %s", step, error)

    def announcement(self, step: int, weights: WeightsInfo) -> Published:
        """Do as `published`, pin the weights if training continues during their evaluation, and return their
        message."""
        self.published(step, Path(weights.path))
        return self._pinned.announcement(weights, step, pin=self.is_evaluated(step) and step < self.steps)

    def evaluated(self, found: Evaluated | None) -> None:
        """Keep the best model and delete the other evaluated ones. Raise ModelError if it cannot be saved."""
        self._pinned.release(found)
        if not self._thread:
            self._sort_held(found)
        elif found != self._known or not self._copying or self._copying.done():
            self.wait()  # so that held files cannot pile up
            self._known, self._copying = found, self._thread.submit(self._sort_held, found)

    def wait(self) -> None:
        """Wait until the best model is saved. Raise ModelError if that has failed."""
        if self._copying:
            copying, self._copying = self._copying, None
            copying.result()

    def close(self) -> None:
        if self._thread:
            self._thread.shutdown()

    def _sort_held(self, found: Evaluated | None) -> None:
        if not found:
            return
        held = {
            path: (int(name[1]), int(name[2]) if name[2] else None)
            for path in sorted(self._held.glob("evaluated-*.safetensors"))
            if (name := _HELD.match(path.name)) and int(name[1]) <= found.newest
        }
        if held and found.best:
            self._keep_best_available(held, found)
        for path in held:
            path.unlink(missing_ok=True)

    def _keep_best_available(self, held: dict[Path, tuple[int, int | None]], found: Evaluated) -> None:
        """Keep the highest-ranked weights that are `held` or already kept. Those of the best evaluation are lost if
        their folder was deleted, or if the run was resumed on another host."""
        for step, evaluated in ((found.best, found.best_version), *found.runners_up):
            for path, (held_step, version) in held.items():
                if held_step == step and self._were_evaluated(step, version, evaluated):
                    state = BestState(step, None if version is None else evaluated or version, step == self.steps)
                    self._keep(path, state, found.superseded)
            kept = best_state(self._folder)
            if kept is None and self._folder.exists():  # without its state, it may be the best
                return
            if kept and kept.step == step:
                if step != found.best:
                    log.warning("the best weights, of step %d, are lost; those of step %d are kept", found.best, step)
                return

    def _were_evaluated(self, step: int, version: int | None, evaluated: int | None) -> bool:
        """Return whether the held `version` of `step` has the weights of the version that was `evaluated`.

        An evaluation that a resume begins names the version before the resume, which may not be held. The learner
        publishes these weights again under a higher one; had they differed, the evaluation would have begun again.
        """
        if version is None or evaluated is None or version == evaluated:
            return True
        kept = best_state(self._folder)
        is_kept = kept is not None and kept.step == step and kept.version in (None, evaluated)
        return version > evaluated and not is_kept

    def _keep(self, weights: Path, state: BestState, superseded: int) -> None:
        partial, step = self._folder.with_name(".partial-best"), state.step
        try:
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            if not (adapter := self._write_adapter(weights, partial)):
                self._describe(partial)
                link_or_copy(weights, partial / "model.safetensors")
            (partial / "state.json").write_bytes(msgspec.json.encode(state))
            if (old := best_state(self._folder)) and step != old.step <= superseded:
                aside = unused_name(self._folder.with_name(f"best-{old.step:06d}"))
                log.info("the best model by the earlier measure is now in %s", self._folder.rename(aside))
            self._folder.mkdir(exist_ok=True)
            for file in sorted(partial.iterdir()):  # one by one, so that there is a whole model at every moment
                shutil.rmtree(self._folder / file.name, ignore_errors=True)
                file.replace(self._folder / file.name)
            other_form = ("config.json", "model.safetensors") if adapter else ("adapter_*",)
            for stale in sorted(file for pattern in other_form for file in self._folder.glob(pattern)):
                stale.unlink()  # `producer.weights` has changed since the last best model
            shutil.rmtree(partial)  # a link is not moved onto the same file
        except (OSError, SafetensorError) as error:
            if not weights.exists():
                log.warning("the best weights, of step %d, have been deleted before they were saved: %s", step, error)
                return
            raise ModelError(
                f"the best checkpoint, of step {step}, cannot be saved in {self._folder}: {error}"
            ) from error
