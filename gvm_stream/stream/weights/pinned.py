"""Published weights that stay available until their evaluation has ended, so that training can continue meanwhile.

A file beside the weights has their announcement. It protects them from deletion, and survives a restart.
"""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from gvm_stream.errors import WeightsError
from gvm_stream.stream.protocol.messages import Evaluated, Published, WeightsInfo
from gvm_stream.stream.weights.checksums import pin_path, published_path, verify_weights

log = logging.getLogger(__name__)


class PinnedWeights:
    """One thread may announce while another releases."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._restored = folder, False
        self._pinned: dict[int, Published] = {}

    def announcement(self, weights: WeightsInfo, step: int, *, pin: bool) -> Published:
        """Return the message for new weights after `step` batches, which names all that are pinned."""
        if not self._restored:
            self._restore(weights)
        published = Published(weights=weights, step=step)
        if pin:
            try:
                pin_path(self._folder, weights.version).write_bytes(msgspec.msgpack.encode(published))
                self._pinned[weights.version] = published
            except OSError as error:
                log.warning("training waits for the evaluation after %d batches: %s", step, error)
        return msgspec.structs.replace(published, pinned=tuple(one.weights for one in self._pinned.copy().values()))

    def release(self, evaluated: Evaluated | None) -> None:
        for version, published in self._pinned.copy().items():
            if evaluated and published.step <= evaluated.newest:
                del self._pinned[version]
                pin_path(self._folder, version).unlink(missing_ok=True)

    def _restore(self, new: WeightsInfo) -> None:
        """Take over what an earlier learner has pinned, if it is intact and engines can load it like `new`."""
        self._restored = True
        for pin in sorted(self._folder.glob("*.pinned")):
            try:
                old = msgspec.msgpack.decode(pin.read_bytes(), type=Published)
                path = published_path(self._folder.resolve(), old.weights.version)
                verify_weights(old.weights, path)
                if _form(old.weights) != _form(new):
                    raise WeightsError("the run now publishes weights in another form")
            except (OSError, msgspec.DecodeError, WeightsError) as error:
                log.warning("the weights of %s cannot be evaluated any more: %s", pin, error)
                pin.unlink(missing_ok=True)
                continue
            moved = msgspec.structs.replace(old.weights, path=str(path), address=new.address)
            self._pinned[moved.version] = Published(weights=moved, step=old.step)


def _form(weights: WeightsInfo) -> object:
    return weights.canary and (weights.canary.adapter, weights.canary.dtype)
