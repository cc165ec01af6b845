"""Gives `gvm-stream eval` held-out prompts with images, and a folder in which its engine finds these."""

from __future__ import annotations

from pathlib import Path

from gvm_stream.broker.resume.allowed_changes import fixed_changes, read_config
from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.errors import DataError
from gvm_stream.models.identity import token_ids
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.inherited_split import AncestorPrompts
from gvm_stream.tasks.data.prepare import prepare_prompts
from gvm_stream.tasks.data.prompt_store import describe_bad_rows, load_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet
from gvm_stream.tasks.data.rows.source import SourceRows
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from gvm_stream.tasks.images.store import IMAGES, ImageStore


def stored_prompts(run: Path, config: Config, model: str) -> PromptSet | None:
    """Return the prompts of a run if they are those of `config` and suit `model`. They need no original files."""
    before, prepared = read_config(run / "config.json"), run / "prompts.msgpack"
    if before is None or before.data != config.data or fixed_changes(before, config):
        return None
    usable = prepared.is_file() and (run / IMAGES).is_dir() and token_ids(model) == token_ids(config.model.source)
    return load_prompt_set(prepared) if usable else None


def new_prompts(config: Config, end_tokens: tuple[int, ...], folder: Path, ancestors: AncestorPrompts) -> PromptSet:
    """Prepare prompts and store their images in `folder`. Training rows are read only if some of them are held out."""
    data, model, store = data_with_tools(config), config.model.source, ImageStore(folder / IMAGES)
    tokenizer = load_tokenizer(model, chat_template=data.chat_template)
    if not (sources := prompt_sources(data, "heldout")):
        return prepare_prompts(
            data,
            tokenizer,
            end_tokens=end_tokens,
            verifier=config.verifier,
            store=store,
            source=model,
            ancestors=ancestors,
        )
    encoder = PromptEncoder(tokenizer, data, end_tokens, model)
    sets = [SourceRows(source, config.verifier, "heldout", encoder, store) for source in sources]
    for source, rows in zip(sources, sets, strict=True):
        rows.require_no_errors()
        if not rows.prompts():
            reasons = "; ".join(describe_bad_rows(rows.bad_rows())) or "it is empty"
            raise DataError(f"{source.key} = {source.data.heldout!r} has no usable row: {reasons}")
    heldout = tuple(prompt for rows in sets for prompt in rows.prompts().values())
    bad_rows = tuple(bad for rows in sets for bad in rows.bad_rows())
    return PromptSet(train=(), heldout=heldout, bad_rows=bad_rows, end_tokens=end_tokens)
