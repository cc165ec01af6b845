"""Checksums of a run's models and prompts, which tell whether two runs had the same, whatever their paths."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.broker.fingerprints.fingerprint import checksum_of, file_checksum
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.files import ADAPTER, base_of, small_files
from gvm_stream.models.tokens import read_template
from gvm_stream.tasks.data.prompts import Prompt, PromptSet, measured, set_of

MODEL_FILES = ("*.safetensors", "*model*.bin", "config.json", "generation_config.json", ADAPTER)
TOKENIZER_FILES = (
    *("tokenizer*", "vocab.*", "merges.txt", "*.model", "*.tiktoken", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.*", "additional_chat_templates/*", "*processor_config.json"),
)


def model_checksums(config: Config) -> dict[str, str]:
    """Return the checksums of the models and `data.chat_template` as they are now, as far as this host has them."""
    found = {
        "model": _model_checksum(config.model.source, MODEL_FILES),
        "tokenizer": _model_checksum(config.model.source, TOKENIZER_FILES),
    }
    with suppress(ConfigError):  # the file is gone
        found["chat_template"] = checksum_of(read_template(config.data.chat_template))
    found |= {role: _model_checksum(source, MODEL_FILES) for role, source in config.learner.further_models.items()}
    return {name: checksum for name, checksum in found.items() if checksum}


def _model_checksum(source: str, patterns: Sequence[str]) -> str:
    if not (folder := small_files(source, download=False)).is_dir():
        return ""
    if not Path(source).is_dir():
        return folder.name  # the commit on the hub, which is known before the weights are downloaded
    files = sorted({file for pattern in patterns for file in folder.glob(pattern)})
    checksums = [file_checksum(file) for file in files]
    with suppress(ModelError):  # the learner says what is wrong
        if (base := base_of(source, download=False)) != source:
            checksums.append(_model_checksum(base, patterns))
    return checksum_of(*checksums)


def prompt_checksums(prompts: PromptSet, evaluated: int, folder: str) -> dict[str, str]:
    """Return the checksums of the training prompts, and of the `evaluated` ones of each held-out set. The order of the
    rows does not count, nor does the run's `folder` in the paths of their images."""
    heldout, own = measured(prompts, evaluated), msgspec.json.encode(str(Path(folder).absolute())).decode().strip('"')

    def row(prompt: Prompt) -> tuple[str, ...]:
        return prompt.text, prompt.answer, prompt.verifier, prompt.columns.replace(f"{own}/", "")

    return {
        "training_rows": _unordered((set_of(one.id), *row(one)) for one in prompts.train),
        "training_tokens": _unordered((one.tokens, one.solution) for one in prompts.train),
        "features": _unordered((one.text, one.labels, one.vector, one.pass_rate) for one in prompts.train),
        "heldout_rows": _unordered(map(row, heldout)),
        "heldout_tokens": _unordered(one.tokens for one in heldout),
    }


def _unordered(values: Iterable[object]) -> str:
    digests = sorted(xxhash.xxh3_64_digest(msgspec.msgpack.encode(value)) for value in values)
    return xxhash.xxh3_64_hexdigest(b"".join(digests))
