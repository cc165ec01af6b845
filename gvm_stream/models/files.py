"""Finds the files of a model and reads the small ones, without torch or transformers.

A model's *source* is a folder, a hub name, or `NAME@REVISION`. It holds a whole model, or an adapter that names its
base model.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from gvm_stream.common.files import with_own_inputs
from gvm_stream.common.kept_models import kept_folder
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.hub import is_hub_name, is_silent, not_cached, why_offline
from gvm_stream.models.in_runs import model_at

ADAPTER = "adapter_config.json"
"""File by which an adapter is recognised."""
RECORD = "gvm_stream.json"
"""File that says how a model was trained (`learner/checkpoints/model_card.py`)."""
SMALL = ["*.json", "*.jinja", "*.txt", "*.model", "*.tiktoken", "tokenizer*", "*.py", "*.md", "LICEN*", "NOTICE*"]
"""Files of a hub model that are downloaded without its weights."""


def with_revision(name: str, revision: str) -> str:
    """Return the source of a model at a revision, which may be empty. That of a run is its newest checkpoint."""
    return f"{name}@{revision}" if revision else model_at(name)


def split_revision(source: str) -> tuple[str, str | None]:
    """Return the folder or hub name of a source, and its revision if it has one."""
    name, _, revision = source.partition("@")
    return (name, revision) if revision and not Path(source).exists() else (source, None)


def small_files(source: str, *, download: bool = True) -> Path:
    """Return the folder with the configuration and the tokenizer of a model. The folder does not exist if they
    cannot be found or downloaded; loading the model then reports the cause."""
    return Path(source) if Path(source).is_dir() else _from_hub(source, download)


@cache
def _from_hub(source: str, download: bool) -> Path:
    from huggingface_hub import snapshot_download, try_to_load_from_cache
    from huggingface_hub.utils.tqdm import disable_progress_bars

    disable_progress_bars()
    download = download and is_hub_name(source) and not why_offline()
    name, revision = split_revision(source)
    files: dict[str, Any] = {"allow_patterns": SMALL, "ignore_patterns": ["*/*", "*.index.json"]}
    with suppress(Exception):  # the hub client and its HTTP library have no common error class
        return Path(snapshot_download(name, revision=revision, local_files_only=not download, **files))
    with suppress(ValueError):  # a cache that transformers has filled lacks the files that it does not read
        for file in ("config.json", ADAPTER):
            if isinstance(cached := try_to_load_from_cache(name, file, revision=revision), str):
                return Path(cached).parent
    return Path(source)


def forget_hub_models() -> None:
    _from_hub.cache_clear()


def require_cached(source: str, key: str = "model.path", *, weights: bool = False, starting: bool = False) -> None:
    """If only the cache can be used, raise ModelError unless it has the model, and perhaps all `weights` that it needs.
    A `starting` command gets ConfigError if the user has chosen to be offline, since no restart helps then."""
    if is_hub_name(source) and why_offline():
        folder, error = small_files(source), ConfigError if starting and not is_silent() else ModelError
        if not any((folder / name).is_file() for name in ("config.json", ADAPTER)):
            raise error(not_cached(f"{key} = {source!r} is no folder, and is not", *split_revision(source)))
        if weights and not _has_weights(source):
            raise error(not_cached(f"the weights of {key} = {source!r} are not", *split_revision(source)))
    if weights and is_adapter(source) and (base := base_of(source)) != source:
        require_cached(base, f"the base model of {key}", weights=True, starting=starting)


def _has_weights(source: str) -> bool:
    folder = small_files(source)
    for name in ("model.safetensors", "pytorch_model.bin", "adapter_model.safetensors", "adapter_model.bin"):
        files = set(read_settings(source, f"{name}.index.json").get("weight_map", {}).values()) or {name}
        if all((folder / file).is_file() for file in files):
            return True
    return False


def require_model(source: str) -> None:
    """Raise ConfigError if there is no such model, and as `require_cached` does."""
    if any((small_files(source) / name).is_file() for name in ("config.json", ADAPTER)):
        return
    require_cached(source, starting=True)
    if not is_hub_name(source) or _hub_lacks(source):
        raise ConfigError(
            f"model.path = {source!r} leads to no model; expected a folder with config.json or {ADAPTER}, or the name "
            "of a model that the hub lets you read"
        )


def _hub_lacks(source: str) -> bool:
    from huggingface_hub import get_hf_file_metadata, hf_hub_url
    from huggingface_hub.errors import HFValidationError

    name, revision = split_revision(source)
    try:
        get_hf_file_metadata(hf_hub_url(name, "config.json", revision=revision))
    except Exception as error:  # as in `_from_hub`
        status = getattr(getattr(error, "response", None), "status_code", None)
        return isinstance(error, HFValidationError) or status in (401, 403, 404)
    return False


def copy_small_files(source: str, folder: Path) -> None:
    """Copy the configuration, the tokenizer and the processor of the whole model into a folder."""
    for file in small_files(base_of(source)).iterdir():
        if file.is_file() and any(map(file.match, SMALL)) and not file.match("*.index.json"):
            shutil.copyfile(file, folder / file.name)


def hub_cache_problem() -> str:
    """Return why nothing can be downloaded into the cache of the hub, or an empty string."""
    from huggingface_hub.constants import HF_HUB_CACHE

    folder = Path(HF_HUB_CACHE).absolute()
    if os.access(next(path for path in (folder, *folder.parents) if os.path.exists(path)), os.W_OK):
        return ""
    return f"the cache of the hub, {folder}, cannot be written; expected HF_HOME to name a folder that can"


def read_settings(source: str, name: str, *, download: bool = True) -> dict[str, Any]:
    """Return the content of a JSON file of a model; empty if it has none. Raise ModelError if it cannot be read."""
    path = small_files(source, download=download) / name
    try:
        settings = json.loads(path.read_text("utf-8")) if path.is_file() else {}
    except (OSError, ValueError) as error:
        raise ModelError(f"{name} of model.path = {source!r} cannot be read: {error}") from error
    if not isinstance(settings, dict):
        raise ModelError(f"{name} of model.path = {source!r} cannot be read: a JSON object was expected")
    return settings


def is_adapter(source: str) -> bool:
    return (small_files(source) / ADAPTER).is_file()


def base_of(source: str, *, download: bool = True) -> str:
    """Return the source of the whole model: `source` itself, or the base model of an adapter. Raise ModelError if that
    cannot be found."""
    adapter = read_settings(source, ADAPTER, download=download)
    if not adapter:
        return source
    name = str(adapter.get("base_model_name_or_path") or "")
    if name:
        folders = [kept_folder(run, name) for run in Path(source).absolute().parents]
        # peft writes a relative path as it was typed, in some folder above the adapter.
        folders += [above / name for above in (Path.cwd(), *Path(source).absolute().parents)]
        folders += [Path(with_own_inputs(name, run)) for run in Path(source).absolute().parents]  # if it has moved
        base = next((str(folder) for folder in folders if (folder / "config.json").is_file()), "")
        base = base or with_revision(name, adapter.get("revision") or "")
        folder = small_files(base, download=download)
        if (folder / "config.json").is_file() and not (folder / ADAPTER).exists():
            return base
        if download and is_hub_name(base) and why_offline() and not folder.is_dir():
            what = f"{source!r} is an adapter, and base_model_name_or_path = {name!r} leads to no whole model here or"
            raise ModelError(not_cached(what, *split_revision(base)))
    raise ModelError(
        f"{source!r} is an adapter, and base_model_name_or_path = {name!r} in its {ADAPTER} leads to no whole model; "
        "expected the folder or hub name of the model that it was trained on"
    )


def holder_of(source: str, name: str, *, download: bool = True) -> str:
    """Return the source to read the file `name` from: `source`, or the base model of an adapter that lacks it."""
    own = (small_files(source, download=download) / name).is_file()
    return source if own else base_of(source, download=download)


def text_settings(source: str) -> dict[str, Any]:
    """Return config.json of the whole model, with the keys of its text model at the top."""
    settings = read_settings(base_of(source), "config.json")
    return settings | (settings.get("text_config") or {})


def is_multimodal(source: str) -> bool:
    return any(text_settings(source).get(part) for part in ("vision_config", "audio_config"))


def rope_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the scaling of positions in the settings of a text model, as any version of transformers writes it."""
    rope = settings.get("rope_scaling") or settings.get("rope_parameters") or {}
    rope = rope.get("full_attention") or rope
    return {"rope_type": rope.get("type", "default"), **rope}


def max_positions(settings: dict[str, Any]) -> int | None:
    """Return the length of the longest sequence that a text model can be trained on, if its settings name one."""
    positions: int | None = settings.get("max_position_embeddings") or settings.get("n_positions")
    rope = rope_settings(settings)
    original = rope.get("original_max_position_embeddings") or settings.get("original_max_position_embeddings")
    if positions is None:
        return None
    if rope["rope_type"] in ("yarn", "linear") and not str(settings.get("model_type")).startswith("gemma3"):
        return max(positions, int((original or positions) * (rope.get("factor") or 1)))
    if rope["rope_type"] in ("longrope", "su"):
        # Beyond this, transformers computes a token by the length of its batch, and vLLM by that of its context.
        return int(original or positions)
    return positions
