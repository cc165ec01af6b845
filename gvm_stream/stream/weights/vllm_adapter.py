"""The folder from which a worker of `vllm serve` loads the adapter.

A running request is tied to the name and the folder of its adapter. Both therefore stay the same for a whole run: an
update replaces the files and evicts the adapter, which vLLM then loads again before its next step. The server's own
`load_inplace` would stay set in every later request, and have the files read at every step.
"""

from __future__ import annotations

import atexit
from contextlib import suppress
from pathlib import Path

from gvm_stream.errors import WeightsError
from gvm_stream.models.files import ADAPTER
from gvm_stream.stream.weights.adapter_file import TENSORS, AdapterHeader, read_header, write_adapter_folder

FOLDER_PREFIX = "gvm-stream-adapter-"


class AdapterFolder:
    def __init__(self) -> None:
        self._folder: Path | None = None
        self._header: AdapterHeader | None = None
        atexit.register(self.delete)

    def write(self, path: Path, folder: Path) -> None:
        """Put the adapter file at `path` into `folder`, and delete that of an earlier producer. Raise WeightsError if
        it cannot replace the adapter that is there."""
        if not folder.name.startswith(FOLDER_PREFIX):
            raise WeightsError(f"the folder for the adapter is {folder}, expected a name after {FOLDER_PREFIX}")
        header = read_header(path, self._header if folder == self._folder else None)
        try:
            folder.mkdir(0o700, parents=True, exist_ok=True)
            write_adapter_folder(path, folder)
        except OSError as error:
            raise WeightsError(f"the adapter cannot be kept in producer.weights_cache: {error}") from error
        if folder != self._folder:
            self.delete()
        self._folder, self._header = folder, header

    def delete(self) -> None:
        if self._folder:
            with suppress(OSError):  # another worker of this host may have been faster
                for name in (TENSORS, ADAPTER):
                    (self._folder / name).unlink(missing_ok=True)
                self._folder.rmdir()
