"""A tokenizer with one token for each character."""

from __future__ import annotations

import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from gvm_stream.tasks.data.prompts import Prompt

SPECIAL = ["<pad>", "<s>", "<end>", "<user>", "<assistant>", "<system>"]
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
PAD, BOS, END, USER, ASSISTANT, SYSTEM = range(6)


def character_tokenizer(template: str | None = TEMPLATE) -> PreTrainedTokenizerFast:
    """One token per ASCII character; encoding a text adds the BOS token, as Llama tokenizers do."""
    vocab = {token: n for n, token in enumerate([*SPECIAL, *map(chr, range(128))])}
    backend = Tokenizer(models.WordLevel(vocab, unk_token="<pad>"))
    backend.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", BOS)])
    backend.decoder = decoders.Fuse()
    tokenizer: PreTrainedTokenizerFast = PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token="<s>",
        eos_token="<end>",
        pad_token="<pad>",
        additional_special_tokens=["<user>", "<assistant>", "<system>"],
    )
    tokenizer.chat_template = template
    return tokenizer


def characters(text: str) -> list[int]:
    return [len(SPECIAL) + ord(character) for character in text]


def ids(prompt: Prompt) -> list[int]:
    return [int(token) for token in np.frombuffer(prompt.tokens, dtype="<i4")]
