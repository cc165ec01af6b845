"""An agent's prompts under published chat templates, compared with those of transformers."""

from __future__ import annotations

import asyncio
import json
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock

import pytest

from gvm_stream.tasks.environments.agents.history import ChatHistory
from gvm_stream.tasks.environments.agents.rendering import WorkerRenderer
from gvm_stream.tasks.environments.agents.request import read_request
from gvm_stream.tasks.environments.agents.response import response_body
from gvm_stream.tasks.environments.messages import TurnCompletion
from gvm_stream.tasks.environments.start import setup_of
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.check import SCHEMA
from tests.support.characters import character_tokenizer
from tests.support.tool_model import tool_config

TEMPLATES = Path(find_spec("trl").origin).with_name("chat_templates")
SPECIAL = ["<|im_start|>", "<|im_end|>", "<|endoftext|>", "<|eot_id|>", "<end_of_turn>"]
TAGS = [f"<{slash}{name}>" for name in ("think", "tool_call", "tool_response") for slash in ("", "/")]
CALL = '<tool_call>\n{"name": "trial_tool", "arguments": {"x": "y"}}\n</tool_call>'
THOUGHTS = [f"<think>\nnot {CALL}\n</think>\n\n{CALL}\n{CALL}", "<think>\nso\n</think>\n\nyes", "no"]


@pytest.mark.parametrize(
    ("template", "renderer", "turns", "contexts"),
    [
        ("qwen2_5", {}, [f"{CALL}\n{CALL}", "yes", "no"], 1),
        ("qwen3", {}, THOUGHTS, 2),
        ("qwen3", {"name": "qwen3"}, THOUGHTS, 2),
        ("llama3", {}, ["yes", "no", "yes"], 1),
        ("gemma3", {}, ["yes", "no", "yes"], 1),
        ("mistral", {}, [" yes", " no", " yes"], 3),
    ],
)
def test_each_prompt_is_the_text_that_the_template_gives(tmp_path, template, renderer, turns, contexts):
    tokenizer = character_tokenizer((TEMPLATES / f"{template}.jinja").read_text())
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    tokenizer.add_tokens(TAGS)
    tokenizer.save_pretrained(tmp_path)
    end = {"llama3": "<|eot_id|>", "gemma3": "<end_of_turn>", "mistral": "<end>"}.get(template, "<|im_end|>")
    history = ChatHistory(ToolSyntax(tool_config(tmp_path, {"environment.renderer": renderer})))
    chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "?"}]
    tools, context = [SCHEMA] if CALL in turns[0] else None, [-1]
    for text in turns:
        body, _ = read_request(json.dumps({"messages": chat, "tools": tools}).encode())
        prompt, tokens = history.prompt(body), tokenizer.encode(text + end, add_special_tokens=False)
        expected = tokenizer.apply_chat_template(body.messages, tools=tools, add_generation_prompt=True, tokenize=False)
        assert tokenizer.decode(prompt) == expected
        contexts, context = contexts - (prompt[: len(context)] != context), prompt + tokens
        turn = history.add(body, prompt, tokens), TurnCompletion(tokens=tuple(tokens))
        reply = json.loads(response_body(body, prompt, [turn]))["choices"][0]["message"]
        results = [{"role": "tool", "tool_call_id": call["id"], "content": "7"} for call in reply.get("tool_calls", ())]
        assert len(results) == 2 * (CALL in text)
        assert end not in str(reply)
        chat += [reply, *(results or [{"role": "user", "content": "Sure?"}])]
    assert contexts == 0


def test_the_worker_renders_long_conversations_and_the_producer_decodes_only_what_is_new(tmp_path, monkeypatch):
    tokenizer = character_tokenizer((TEMPLATES / "qwen2_5.jinja").read_text())
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    reply = tokenizer.encode("yes<|im_end|>", add_special_tokens=False)
    tokenizer.add_tokens(["yes"])  # so the reply is not spelled as the tokenizer would
    tokenizer.save_pretrained(tmp_path)
    config = tool_config(tmp_path, {"data.max_prompt_tokens": 8000})
    history, worker = ChatHistory(syntax := ToolSyntax(config)), WorkerRenderer(setup_of(config))
    worker.load().result()
    monkeypatch.setattr(syntax.tokenizer, "decode", decode := Mock(wraps=syntax.tokenizer.decode))
    chat, context = [{"role": "user", "content": "?" * 5000}], []
    for _ in range(3):
        decode.reset_mock()
        body, _ = read_request(sent := json.dumps({"messages": chat}).encode())
        prompt = history.prompt(body, asyncio.run(worker.tokens(sent)))
        monkeypatch.setattr(syntax, "render", None)
        assert prompt[: len(context)] == context
        chat, context = [*chat, history.add(body, prompt, reply), {"role": "user", "content": "Sure?"}], prompt + reply
    assert 0 < max(len(call.args[0]) for call in decode.call_args_list) < 100
    assert asyncio.run(worker.tokens(sent[:-1])) == []
