"""Replaces the model in a folder, and leaves its other files alone."""

from __future__ import annotations

import json
import re
import sys
from contextlib import suppress
from pathlib import Path

from gvm_stream.errors import ConfigError

_WEIGHTS = re.compile(
    r"(model|pytorch_model|adapter_model|consolidated)(-\d+-of-\d+)?\.(safetensors|bin)(\.index\.json)?"
)
_SETTINGS = re.compile(
    r"((adapter|generation|tokenizer|(video_)?(pre)?processor|quantize|hf_quant)_)?config\.json"
    r"|(tokenizer|tekken|special_tokens_map|added_tokens|chat_template|gvm_stream)\.json|(tokenizer|spiece)\.model"
    r"|chat_template\.jinja|additional_chat_templates/.*\.jinja"
)
"""Files that transformers, peft or vLLM apply to whatever weights are beside them."""
_VOCABULARY = {"vocab.json", "vocab.txt", "merges.txt"}
"""Such files whose names a user may also have chosen."""


def check_replaceable(folder: Path) -> None:
    """Raise ConfigError if the folder has a config.json of another program."""
    if (file := folder / "config.json").exists() and not any(map(_WEIGHTS.fullmatch, _names(folder))):
        with suppress(OSError, ValueError, TypeError):
            if "model_type" in json.loads(file.read_bytes()):
                return
        raise ConfigError(f"{file} is not that of a model, and would be overwritten; expected another folder")


def replace_model(folder: Path, new: Path) -> None:
    """Move the files of `new` into `folder`, and delete those of the model that was there.

    Its weights go first and the new ones come last, so an interruption leaves nothing that loads as a mixture.
    """
    old = _names(folder)
    weights = [*filter(_WEIGHTS.fullmatch, old)]
    vocabulary = _VOCABULARY & old if "tokenizer_config.json" in old else ()
    for name in (*weights, *filter(_SETTINGS.fullmatch, old), *vocabulary):
        (folder / name).unlink()
    for name in sorted(_names(new), key=lambda name: bool(_WEIGHTS.fullmatch(name))):
        target = folder / name
        if not target.is_file() or (weights and _describes_model(target)):
            target.parent.mkdir(exist_ok=True)
            (new / name).replace(target)
        elif target.read_bytes() != (new / name).read_bytes():
            sys.stderr.write(f"warning: {target} is kept as it was, in place of the export's file of that name\n")


def _names(folder: Path) -> set[str]:
    paths = (*folder.glob("*"), *folder.glob("additional_chat_templates/*"), *folder.glob("custom_generate/*"))
    return {path.relative_to(folder).as_posix() for path in paths if not path.is_dir()}


def _describes_model(file: Path) -> bool:
    """Return whether a file beside a model's weights is its code or its model card."""
    card = file.name == "README.md" and file.read_bytes().startswith((b"---", b"<!-- gvm-stream"))
    return card or file.suffix == ".py"
