"""Hands the images that `train` was given to its run. Until a run begins, its directory holds nothing but `INPUTS`."""

from __future__ import annotations

import os
from pathlib import Path

from gvm_stream.common.files import INPUTS
from gvm_stream.errors import StreamError
from gvm_stream.tasks.images.store import IMAGES


def move_staged_images(run: Path) -> None:
    for path in list((run / INPUTS).glob(f"{IMAGES}/??/{'[0-9a-f]' * 8}")):
        target = run / path.relative_to(run / INPUTS)
        try:
            os.renames(path, target)
        except OSError as error:
            raise StreamError(f"{target} cannot be written: {error.strerror}") from error
