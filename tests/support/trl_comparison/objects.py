"""The tiny models and the tokenizer that generated scripts load."""

from __future__ import annotations

from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification, PreTrainedTokenizerFast

SPECIAL = ["<pad>", "<s>", "</s>", "<turn>", "<end>", "<stop>", "<think>"]
VOCABULARY = {token: number for number, token in enumerate([*SPECIAL, "\n", *map(chr, range(32, 127))])}
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<turn>{{ m.role[0] }}{{ m.name or '' }}:"
    "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content or [] %}{{ p.text }};{% endfor %}"
    "{% endif %}{% for c in m.tool_calls or [] %}{{ c.function.name }}(){% endfor %}<end>{% endfor %}"
    "{% if add_generation_prompt %}<turn>a:{{ hint }}{% endif %}"
)
WITH_TOOLS = (
    "{{ bos_token }}{{ (tools or []) | tojson }}{% for m in messages %}<turn>{{ m.role[0] }}{{ m.name or '' }}:"
    "{{ m.content }}{% for c in m.tool_calls or [] %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}</s>"
    "{% endfor %}{% if add_generation_prompt %}<turn>a:{% endif %}"
)
SHAPE = {
    **{"vocab_size": len(VOCABULARY), "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2},
    **{"max_position_embeddings": 256, "initializer_range": 0.2, "bos_token_id": 1, "eos_token_id": 2},
}
DECODER = {"intermediate_size": 32, "num_key_value_heads": 1, "head_dim": 8}
FAMILIES = {
    "llama": DECODER,
    "qwen3": {**DECODER, "tie_word_embeddings": True},
    "gpt_neox": {"intermediate_size": 32},
    "mixtral": {**DECODER, "num_local_experts": 3, "router_aux_loss_coef": 0.1},
}
CLASSIFIERS = {"scorer": ("llama", 1), "classes": ("llama", 3), "encoder": ("bert", 2)}


def save_models(folder: Path) -> None:
    backend = Tokenizer(models.BPE(VOCABULARY, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.Split("", "isolated"), decoders.Fuse()
    backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE,
        additional_special_tokens=SPECIAL[3:],
    )  # fmt: skip
    torch.manual_seed(0)
    for name, own in FAMILIES.items():
        AutoModelForCausalLM.from_config(AutoConfig.for_model(name, **SHAPE, **own)).save_pretrained(folder / name)
    for name, (family, labels) in CLASSIFIERS.items():
        config = AutoConfig.for_model(family, **SHAPE, **DECODER, num_labels=labels)
        AutoModelForSequenceClassification.from_config(config).save_pretrained(folder / name)
    for name in (*FAMILIES, *CLASSIFIERS):
        tokenizer.save_pretrained(folder / name)
    config = AutoConfig.for_model("llama", **SHAPE | {"max_position_embeddings": 2048}, **DECODER)
    tokenizer.chat_template = WITH_TOOLS
    for part in (AutoModelForCausalLM.from_config(config), tokenizer):
        part.save_pretrained(folder / "with_tools")
