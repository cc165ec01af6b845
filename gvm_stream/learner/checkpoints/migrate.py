"""Completes the checkpoints of earlier releases, which were saved through transformers and have no model card."""

from __future__ import annotations

from pathlib import Path

from gvm_stream.config import Config
from gvm_stream.learner.checkpoints.model_card import trained_files
from gvm_stream.models.files import RECORD
from gvm_stream.models.folder_files import Files, files_in


def checkpoint_files(config: Config, run: Path, checkpoint: Path, *, has_original: bool) -> Files:
    """Return all files but the weights of a checkpoint. Those of an earlier release are made again, from the model that
    the run began with if that is still there."""
    if (checkpoint / RECORD).is_file():
        return files_in(checkpoint)
    return trained_files(config, run, config.model.source if has_original else str(checkpoint))
