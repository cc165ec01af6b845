"""The folder of the published weights, with the processes that serve them to producers on other hosts."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import msgspec

from gvm_stream.config import Config
from gvm_stream.stream.sizing.weights_folder import WeightsFolder
from gvm_stream.stream.weights.publish import delete_partial_files
from gvm_stream.stream.weights.sidecar import sidecar


class ServedFolder(WeightsFolder):
    def __init__(self, config: Config, *, resume: bool) -> None:
        super().__init__(config, resume=resume)
        self._config, self._servers = config, ExitStack()
        try:
            delete_partial_files(self.path)
            serve_weights(config, self.path, self._servers)
        except BaseException:
            self.close()
            raise

    def move_to_run_directory(self) -> None:
        self._servers.close()
        super().move_to_run_directory()
        serve_weights(self._config, self.path, self._servers)

    def close(self) -> None:
        self._servers.close()
        super().close()


def serve_weights(config: Config, folder: Path, stack: ExitStack) -> None:
    """Start the processes that serve weights to producers that cannot read the files or take them from GPU to GPU."""
    section = msgspec.json.encode(config.stream).decode()
    if config.stream.weights_address:
        stack.enter_context(sidecar("gvm_stream.stream.weights.server", str(folder), section))
    if config.stream.nccl_address:
        stack.enter_context(
            sidecar("gvm_stream.stream.weights.nccl_sender", str(folder), section, config.learner.device)
        )
