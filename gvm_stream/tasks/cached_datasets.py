"""Reads a data set of the hub from this host's caches, when the hub cannot be asked."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from gvm_stream.errors import DataError
from gvm_stream.models.hub import is_hub_name, not_cached, why_offline


def cached_splits(path: str, name: str, revision: str, where: str) -> Mapping[str, Any] | None:
    """Return the splits of the part `name` as `hf download` or `datasets.load_dataset` has left them, or None if the
    data set is to be read as usual. Raise DataError, which begins with `where`, if it is in neither cache."""
    if not (is_hub_name(path) and why_offline()):
        return None
    from datasets import load_dataset
    from huggingface_hub import snapshot_download

    problem = ""
    try:
        folder = snapshot_download(path, repo_type="dataset", revision=revision or None, local_files_only=True)
        return dict(load_dataset(folder, name or None, streaming=True))
    except OSError:
        pass  # it is not there, or only its description is
    except ValueError as error:  # such as a part that it does not have
        problem = " ".join(str(error).split())
    if not revision:  # this cache would give any revision
        with suppress(OSError, ValueError):
            return dict(load_dataset(path, name or None))
    if problem:
        raise DataError(f"{where} cannot be read from the cache: {problem}")
    raise DataError(not_cached(f"{where} is no file, and is not", path, revision, "--repo-type dataset"))
