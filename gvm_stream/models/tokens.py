"""The tokenizer of a model, the tokens that end a response, and the text of a response."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gvm_stream.common.files import decode_text
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.files import (
    holder_of,
    hub_cache_problem,
    read_settings,
    require_cached,
    small_files,
    split_revision,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOKENIZER = "tokenizer_config.json"
MAX_TEMPLATE_BYTES = 1 << 20
MARK = "\u27eaanswer\u27eb"
"""Placeholder for the assistant's answer, which no chat template changes."""


def load_tokenizer(
    model_path: str, *, download: bool = True, key: str = "model.path", chat_template: str = ""
) -> PreTrainedTokenizerBase:
    """Load the tokenizer of a model, with `data.chat_template` in place of its own if that is given. `key` is the
    configuration key that names the model, for the error message."""
    if download:
        require_cached(model_path, key)
    hide_unmatched()
    from transformers import AutoTokenizer

    name, revision = split_revision(holder_of(model_path, TOKENIZER, download=download))
    try:
        tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
            name, revision=revision, local_files_only=not download
        )
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0]
        if reason.startswith("Repo id must"):
            reason = "there is no such folder"
        elif isinstance(error, OSError) and not Path(name).is_dir():
            reason = hub_cache_problem() or reason
        raise ModelError(f"{key} = {model_path!r}: no tokenizer can be loaded from there: {reason}") from error
    if chat_template:
        tokenizer.chat_template = read_template(chat_template)
    elif not tokenizer.chat_template:  # older multimodal checkpoints have it for their processor only
        holder = holder_of(model_path, TOKENIZER, download=download)
        tokenizer.chat_template = read_settings(holder, "chat_template.json", download=download).get("chat_template")
    return tokenizer


def is_jinja(text: str) -> bool:
    return "{{" in text or "{%" in text


def read_template(given: str) -> str:
    """Return the text of `data.chat_template`, which is a template, a file with one, or empty. Raise ConfigError if it
    is none of these."""
    if not given or is_jinja(given):
        return given
    where = f"data.chat_template = {given!r}"
    try:
        with Path(given).open("rb") as file:
            content = file.read(MAX_TEMPLATE_BYTES + 1)
        if len(content) > MAX_TEMPLATE_BYTES:
            raise ConfigError(f"{where} is larger than 1 MiB; expected a file with a Jinja template")
        text = decode_text(content, where).replace("\r\n", "\n")
    except OSError as error:
        raise ConfigError(f"{where}: {error.strerror}; expected a Jinja template, or a file with one") from error
    if not is_jinja(text) or given.endswith(".json"):
        raise ConfigError(f"{where} is no Jinja file; expected one like the chat_template.jinja of a model")
    return text


def own_template(source: str) -> str:
    """Return the chat template in the files of a model; empty if it has none."""
    holder = holder_of(source, TOKENIZER)
    file = small_files(holder) / "chat_template.jinja"
    if file.is_file():
        return file.read_text(encoding="utf-8", errors="replace")
    found = read_settings(holder, TOKENIZER).get("chat_template") or ""
    return found if isinstance(found, str) else "".join(one["template"] for one in found if one["name"] == "default")


def end_token_ids(tokenizer: PreTrainedTokenizerBase, model_path: str) -> tuple[int, ...]:
    """Return the token ids that end a response: those that generation_config.json, the tokenizer and config.json name,
    and the one with which the chat template ends the assistant's turn."""
    found = (*named_end_tokens(model_path, tokenizer.eos_token_id), end_of_turn(tokenizer, {}))
    return tuple(dict.fromkeys(token for token in found if token is not None))


def named_end_tokens(source: str, of_tokenizer: int | None = None) -> tuple[int, ...]:
    """Return the end tokens in the configuration files of a model, with that of its tokenizer."""
    names = ("generation_config.json", "config.json")
    generation, model = (read_settings(holder_of(source, name), name) for name in names)
    named = [generation.get("eos_token_id"), of_tokenizer]
    named += [part.get("eos_token_id") for part in (model, model.get("text_config") or {})]
    lists = [ids if isinstance(ids, list) else [ids] for ids in named]
    return tuple(token for ids in lists for token in ids if isinstance(token, int))


def end_of_turn(tokenizer: PreTrainedTokenizerBase, template_kwargs: Mapping[str, Any]) -> int | None:
    """Return the special token that the chat template writes after the assistant's answer, if there is one."""
    question, answer = {"role": "user", "content": "?"}, {"role": "assistant", "content": MARK}

    def after(*more: dict[str, str], prompt: bool = False) -> str:
        chat = [question, answer, *more]
        text = tokenizer.apply_chat_template(chat, add_generation_prompt=prompt, tokenize=False, **template_kwargs)
        return str(text).partition(MARK)[2].lstrip()

    try:
        # Some templates always begin another turn, which is not the end of this one.
        texts = [after(), after(question)] if after() == after(prompt=True) else [after()]
    except Exception:  # there is no template, or it raises something about messages that it does not expect
        return None
    special = {number: token.content for number, token in tokenizer.added_tokens_decoder.items() if token.special}
    return next((number for number, token in special.items() if all(text.startswith(token) for text in texts)), None)


def framing_tokens(tokenizer: PreTrainedTokenizerBase, end_tokens: Iterable[int | None]) -> frozenset[int]:
    """Return the tokens that are no part of a response's text. Other special tokens are tags such as `</think>`."""
    named = (tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.pad_token_id, tokenizer.unk_token_id)
    return frozenset(token for token in (*named, *end_tokens) if isinstance(token, int))


def response_decoder(tokenizer: PreTrainedTokenizerBase, end_tokens: Iterable[int]) -> Callable[[Sequence[int]], str]:
    """Return a function that decodes a response for the verifier. It skips framing tokens, and ids beyond the
    vocabulary, which padded embeddings can produce."""
    shown = frozenset(tokenizer.get_vocab().values()) - framing_tokens(tokenizer, end_tokens)

    def decode(tokens: Sequence[int]) -> str:
        kept = [token for token in tokens if token in shown]
        return str(tokenizer.decode(kept, skip_special_tokens=False, clean_up_tokenization_spaces=False))

    return decode
