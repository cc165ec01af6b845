"""A real model whose next token depends on the last one alone, so that a prompt's last character picks a tool call."""

from __future__ import annotations

import json
from pathlib import Path

import torch
from transformers import Idefics3Config, Idefics3ForConditionalGeneration, LlamaConfig, LlamaForCausalLM

from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config
from tests.support import ROOT
from tests.support.characters import BOS, END, character_tokenizer
from tests.support.families import VISION_FAMILIES
from tests.support.vision import IDEFICS_TOKENS, save_processor

TOOLS = ROOT / "tests" / "support" / "tool_functions.py"
TEMPLATE = (
    "<system>{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}{% for m in messages %}"
    "{% if m.role == 'assistant' %}{{ m.content }}{% for call in m.tool_calls or [] %}"
    "<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<end>"
    "{% elif m.role == 'tool' %}<user>{{ m.content }}{% else %}<user>{{ m.content }}{% endif %}{% endfor %}"
)


def call(name: str, **arguments: str) -> str:
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


NEXT = {
    **{way[0].upper(): [call("act", way=way)] for way in ("well", "raise", "exit", "hang", "crash", "long")},
    "S": [call("act", way="control")],
    "M": [call("meet")],
    "U": [call("unknown")],
    "B": ["<tool_call>{broken</tool_call>"],
    "T": [call("act", way="well") * 2],
    "}": [call("act", way="raise")],
    "7": ["!"],
    "P": [call("act", way="picture")],
    **{last: ["@1", "@2"] for last in ("@", "@1", "@2")},  # without an end
    **{"#": ["%"], "%": ["&"], "~": ["%&"]},  # two tokens whose text is encoded as one
    "?": [call("act", way="well"), "."],
}
"""The tokens that may follow a character. After all others, the turn ends."""


def save_tool_model(folder: Path) -> Path:
    tokenizer = character_tokenizer(TEMPLATE)
    tokenizer.add_tokens([token for tokens in NEXT.values() for token in tokens if len(token) > 1])
    ids, width = tokenizer.get_vocab(), 192
    sizes = {"hidden_size": width, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 3}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(ids), bos_token_id=BOS, eos_token_id=END, **sizes))
    with torch.no_grad():
        model.model.embed_tokens.weight.copy_(torch.eye(len(ids), width))
        for linear in (model.model.layers[0].self_attn.o_proj, model.model.layers[0].mlp.down_proj, model.lm_head):
            linear.weight.zero_()
        for last, number in ids.items():
            model.lm_head.weight[[ids[token] for token in NEXT.get(last, ["<end>"])], number] = 2.0
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def save_seeing_tool_model(folder: Path) -> Path:
    """Write the same model as the text model of an Idefics3."""
    text = LlamaForCausalLM.from_pretrained(save_tool_model(folder))
    first = text.config.vocab_size
    text.resize_token_embeddings(first + len(IDEFICS_TOKENS), mean_resizing=False)
    keys = VISION_FAMILIES["Idefics3"].multimodal | {"image_token_id": first + 1, "text_config": text.config}
    model = Idefics3ForConditionalGeneration(Idefics3Config(**keys))
    model.model.text_model, model.lm_head = text.model, text.lm_head
    model.save_pretrained(folder)
    save_processor(folder, model.config)
    parts = "{% for part in m.content %}{{ part if part is string else part.text or '<image>' }}{% endfor %}"
    (folder / "chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }}", parts))
    return folder


def tool_config(model: Path, keys: dict[str, object]) -> Config:
    usual = {"model.path": str(model), "data.train": "rows", "environment.tools": [f"{TOOLS}:act", f"{TOOLS}:meet"]}
    return parse_config(nested(usual | keys), "a.toml")
