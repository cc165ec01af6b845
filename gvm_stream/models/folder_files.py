"""The files of a model's folder other than its weights: configuration, tokenizer, processor, licence and code.

They are copied from the original, not saved by transformers, which would rewrite them in the format of its own release
and refuses many a generation config that it loads. Only the fields that training has changed are edited.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers import GenerationConfig

from gvm_stream.errors import ModelError
from gvm_stream.models.files import SMALL, base_of, is_adapter, small_files
from gvm_stream.models.tokens import TOKENIZER, end_token_ids, load_tokenizer, own_template, read_template

Files = dict[str, bytes]
"""File contents by their path within the folder."""

CONFIG = "config.json"
GENERATION = "generation_config.json"
MAX_OTHER_BYTES = 16 << 20
"""Size limit of a file of an unknown kind. A larger one is taken for weights or data."""

_TEMPLATES = "additional_chat_templates/*"
_STALE = (
    *("*.safetensors", "*.bin", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack", "*.ot", "*.npz", "*.distcp"),
    *("*.gguf", "*.onnx*", "*.tflite", "*.index.json", "*.sig", "*.sha256", "SHA256SUMS", "adapter_config.json"),
    *("state.json", "manifest.json", "trainer_state.json", "*_results.json"),
)
"""Weights of the original, and files that describe them or their training."""
_OF_TOKENIZER = (
    *("tokenizer*", "vocab.*", "merges.txt", "*.model", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", _TEMPLATES),
)


def description(source: str, chat_template: str = "") -> Files:
    """Return the files for a model that is trained from `source`. They are its own, with `data.chat_template` if that
    is given, and with all end tokens of the run in generation_config.json."""
    tokenizer = load_tokenizer(source, chat_template=chat_template)  # first, since it downloads further templates
    files = original_files(source)
    if (template := read_template(chat_template)) and template != own_template(source):
        files = _with_template(files, template)
    files = _with_tokenizer_class(_without_weights_name(files), type(tokenizer).__name__)
    return _with_end_tokens(files, end_token_ids(tokenizer, source))


def model_settings(source: str) -> bytes:
    """Return the config.json of `description`."""
    return _without_weights_name(original_files(source))[CONFIG]


def for_adapter(files: Files) -> Files:
    """Return the files without config.json, with which transformers would take an adapter for a whole model."""
    return _with_tokenizer_class(_without(files, [CONFIG]), _tokenizer_class(files)) if CONFIG in files else files


def original_files(source: str) -> Files:
    """Return the files of a model as they are. An adapter has those of its base model where it has none of its own, but
    a tokenizer is never made of files of both."""
    own, base = files_in(small_files(source)), {}
    if is_adapter(source):
        with suppress(ModelError):  # the base model has been moved
            base = files_in(small_files(base_of(source)))
        if TOKENIZER in own:
            base = _without(base, _OF_TOKENIZER)
        else:
            own = _without(own, _OF_TOKENIZER)
        own = _without(own, base.keys() & {CONFIG, "README.md"})
    return base | own


def with_dtype(files: Files, dtype: str) -> Files:
    """Return the files for weights of `dtype`. config.json keeps its own name for that field, and all other bytes,
    unless it is that of a quantised model."""
    if "quantization_config" in (config := fields(files, CONFIG)):
        files = files | {CONFIG: to_json({k: v for k, v in config.items() if k != "quantization_config"})}
    field = re.compile(rb'("(?:torch_)?dtype"\s*:\s*")b?float\d+"')
    return files | {CONFIG: field.sub(rb'\g<1>%b"' % dtype.encode(), files[CONFIG])} if CONFIG in files else files


def write_description(files: Files, folder: Path) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def fields(files: Files, name: str) -> dict[str, Any]:
    """Return the content of a JSON file; empty if there is none."""
    found: dict[str, Any] = json.loads(files.get(name, b"{}"))
    return found


def end_tokens_in(files: Files) -> list[int]:
    """Return the `eos_token_id` of generation_config.json as a list."""
    ids = fields(files, GENERATION).get("eos_token_id")
    return [token for token in (ids if isinstance(ids, list) else [ids]) if token is not None]


def to_json(content: dict[str, Any]) -> bytes:
    return json.dumps(content, indent=2, ensure_ascii=False, default=str).encode() + b"\n"


def files_in(folder: Path) -> Files:
    """Return the files of a model's folder, without weights, training state and hidden files."""
    files = {}
    for path in sorted([*folder.glob("*"), *folder.glob(_TEMPLATES), *folder.glob("custom_generate/*")]):
        name = path.relative_to(folder).as_posix()
        hidden = name.startswith(".") and name != ".gitattributes"
        if path.is_file() and not hidden and not _matches(name, _STALE):
            with suppress(PermissionError):  # then the model was loaded without it
                if _matches(name, SMALL) or path.stat().st_size <= MAX_OTHER_BYTES:
                    files[name] = path.read_bytes()
    return files


def _without_weights_name(files: Files) -> Files:
    """Remove the name of the original's weights file from config.json."""
    config = fields(files, CONFIG)
    return files | {CONFIG: to_json(config)} if config.pop("transformers_weights", None) else files


def _tokenizer_class(files: Files) -> str:
    """Return the name of the class that transformers loads from these files; empty if it loads none."""
    with TemporaryDirectory(prefix="gvm-stream-") as folder, suppress(ModelError):
        write_description(files, Path(folder))
        return type(load_tokenizer(folder)).__name__
    return ""


def _with_tokenizer_class(files: Files, name: str) -> Files:
    """Name the tokenizer's class if transformers would load another. It picks some by hub name or by config.json."""
    if _tokenizer_class(files) == name:
        return files
    return files | {TOKENIZER: to_json(fields(files, TOKENIZER) | {"tokenizer_class": name})}


def _with_template(files: Files, template: str) -> Files:
    """Replace the chat template wherever it is stored, because programs differ in which place they read first."""
    holders = (TOKENIZER, "chat_template.json", "processor_config.json")
    edited = {
        name: to_json(fields(files, name) | {"chat_template": template})
        for name in holders
        if "chat_template" in fields(files, name)
    }
    return _without(files, [_TEMPLATES]) | edited | {"chat_template.jinja": template.encode()}


def _with_end_tokens(files: Files, end_tokens: Iterable[int]) -> Files:
    """Add the missing end tokens to generation_config.json, which is where transformers and vLLM look for them."""
    if GENERATION not in files:  # both then take the sampling defaults from config.json
        config, known = fields(files, CONFIG), GenerationConfig().to_dict()
        given = [item for part in (config.get("text_config") or {}, config) for item in part.items()]
        files = files | {GENERATION: to_json({k: v for k, v in given if k in known and v is not None})}
    named = end_tokens_in(files)
    if missing := [token for token in end_tokens if token not in named]:
        files = files | {GENERATION: to_json(fields(files, GENERATION) | {"eos_token_id": named + missing})}
    return files


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def _without(files: Files, patterns: Iterable[str]) -> Files:
    return {name: content for name, content in files.items() if not _matches(name, patterns)}
