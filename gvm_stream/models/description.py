"""The files of a model's folder beside its weights."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from transformers import PreTrainedModel

from gvm_stream.errors import ModelError
from gvm_stream.models.files import holder_of, small_files
from gvm_stream.models.tokens import load_tokenizer

COPIED = (
    "generation_config.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)
"""Files that training does not read or change. They are copied as they are, because transformers loads many a
generation config that it refuses to save."""


def description(model: PreTrainedModel, source: str, chat_template: str = "") -> dict[Path, bytes]:
    """Return the configuration of `model`, and the tokenizer and the processor of `source`, as files by name."""
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        model.config.save_pretrained(folder)
        load_tokenizer(source, chat_template=chat_template).save_pretrained(folder)
        files = {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
    for name in COPIED:
        with suppress(FileNotFoundError, ModelError):  # the second: of an adapter whose base model has been moved
            files[Path(name)] = (small_files(holder_of(source, name)) / name).read_bytes()
    return files


def write_description(files: dict[Path, bytes], folder: Path) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
