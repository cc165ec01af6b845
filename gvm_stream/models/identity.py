"""Description of a model's tokenizer and architecture, read from its files. Processes compare it to find out whether
they have the same model, whatever their folders are called.

The weights are not compared. Before its first rollout, every producer replaces its own by those that the learner has
published; they must fit in name and shape, and a canary shows whether the engine computes the same with them.
"""

from __future__ import annotations

from hashlib import blake2b
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from gvm_stream.errors import ModelError
from gvm_stream.models.files import holder_of, small_files
from gvm_stream.models.tokens import TOKENIZER, read_template

T = TypeVar("T")

ARCHITECTURE = (
    "model_type",
    "vocab_size",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "hidden_act",
    "rms_norm_eps",
    "rope_theta",
)
"""Keys of config.json that are compared. Others differ between copies that were saved by different libraries."""


class _Vocabulary(msgspec.Struct):
    vocab: dict[str, int] | list[tuple[str, float]]


class _Token(msgspec.Struct):
    id: int
    content: str


class _Tokenizer(msgspec.Struct):
    """The part of tokenizer.json that gives every token its id."""

    model: _Vocabulary
    added_tokens: list[_Token] = []

    def ids(self) -> dict[str, int]:
        vocab = self.model.vocab
        ids = vocab if isinstance(vocab, dict) else {token: i for i, (token, _) in enumerate(vocab)}
        return ids | {token.content: token.id for token in self.added_tokens}


def model_content(path: str, chat_template: str = "") -> dict[str, str]:
    """Return the tokenizer, the chat template, the tokens that end a response and the architecture of the model at
    `path` (a folder or a hub name) as short texts. What its files do not say is left out. `chat_template` is
    `data.chat_template`."""
    folder = _file(path, TOKENIZER).parent
    config = _read(_file(path, "config.json"), dict[str, Any]) or {}
    for part in ("text_config", "rope_parameters"):  # where some versions of transformers put them
        config |= config.get(part) or {}
    found = {key: config.get(key) for key in ARCHITECTURE}
    settings = _read(folder / "tokenizer_config.json", dict[str, Any]) or {}
    template = folder / "chat_template.jinja"
    text = read_template(chat_template) or (
        template.read_text(encoding="utf-8", errors="replace") if template.is_file() else settings.get("chat_template")
    )
    if isinstance(text, str):
        found["chat template"] = _checksum(text)
    if ids := token_ids(path):
        found["tokenizer"] = f"{len(ids)} tokens, checksum {_checksum(sorted(ids.items()))}"
        generation = _read(_file(path, "generation_config.json"), dict[str, Any]) or {}
        ends, end = generation.get("eos_token_id"), settings.get("eos_token", "")
        end = end.get("content", "") if isinstance(end, dict) else end
        found["set of end tokens"] = sorted({*(ends if isinstance(ends, list) else [ends]), ids.get(end)} - {None})
    return {
        key: value if isinstance(value, str) else msgspec.json.encode(value).decode().removesuffix(".0")
        for key, value in found.items()
        if value is not None
    }


def token_ids(source: str) -> dict[str, int]:
    """Return the id of every token by the tokenizer.json of a model; empty if it has none."""
    tokenizer = _read(_file(source, "tokenizer.json"), _Tokenizer)
    return tokenizer.ids() if tokenizer else {}


def _file(source: str, name: str) -> Path:
    try:
        return small_files(holder_of(source, name)) / name
    except ModelError:  # loading the model will say what is wrong
        return Path(source) / name


def _read(path: Path, kind: type[T]) -> T | None:
    """Return the content of a JSON file, or None if there is none that can be understood."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, msgspec.DecodeError):
        return None


def _checksum(content: object) -> str:
    return blake2b(msgspec.json.encode(content), digest_size=6).hexdigest()
