"""What is said about tools before a run starts."""

from __future__ import annotations

import pytest

from gvm_stream.config.rules.unused import unused_keys
from gvm_stream.errors import ConfigError
from gvm_stream.runner.preflight import preflight
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from tests.support import ROOT
from tests.support.characters import character_tokenizer
from tests.support.tool_model import TEMPLATE, TOOLS, save_tool_model, tool_config


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_tool_model(tmp_path_factory.mktemp("model"))


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [
        ("environment.tools", [f"{TOOLS}:no_docstring"], "'no_docstring'.*no docstring.*expected type hints"),
        ("environment.tools", [f"{TOOLS}:no_hint"], "'no_hint'.*missing a type hint"),
        ("environment.tools", [f"{TOOLS}:absent"], "cannot be imported"),
        ("environment.tools", [f"{TOOLS}:BARRIER"], "expected a named function"),
        ("environment.tools", [f"{TOOLS}:act"] * 2, "two functions named 'act'"),
        ("data.chat_template", TEMPLATE.replace("tools or ", ""), "does not show tools"),
        ("data.chat_template", TEMPLATE.replace("m.tool_calls or ", ""), "does not write the `tool_calls`"),
        ("data.chat_template", TEMPLATE.replace("tool_call>", "call>"), "writes a call as '<call>.*does not read"),
        ("data.chat_template", TEMPLATE.replace("{{ m.content }}{% else", "{% else"), 'the role "tool"'),
        ("environment.renderer", {"name": "qwen3"}, "environment.renderer = .* does not fit"),
        ("data.format", "raw", 'data.format = "raw" is incompatible with environment.tools'),
        ("environment.id", "e", 'environment.id = "e" is incompatible with'),
        ("environment.timeout_s", 1e6, "must be below stream.progress_s"),
        ("learner.advantage", "remax", "extra answers.*environment.tools"),
        ("learner.advantage", "otb", "whole responses.*environment.tools"),
    ],
)
def test_what_cannot_work_with_tools_is_refused(model, key, value, words):
    with pytest.raises(ConfigError, match=words):
        preflight(tool_config(model, {"run.recipe": "grpo", key: value}))


def test_only_keys_without_effect_are_warned_of(model):
    keys = {"environment.size": 5, "environment.max_tool_calling_iterations": 2, "environment.processes": 2}
    assert list(unused_keys(tool_config(model, keys))) == ["environment.size = 5 has no effect without environment.id"]
    assert len(list(unused_keys(tool_config(model, keys | {"environment.tools": []})))) == 3


def test_prompts_show_the_tools_or_are_left_out(model):
    template = (ROOT / "examples" / "smollm2" / "tools.jinja").read_text().replace("<|im_start|>", "<user>")
    tokenizer, chat = character_tokenizer(template), [{"role": "user", "content": "?"}]
    encoder = PromptEncoder(tokenizer, data_with_tools(tool_config(model, {})))
    assert '"description": "Wait for another call."' in (text := tokenizer.decode(encoder.encode(chat)))
    assert encoder.encode([{"role": "user", "content": text}]) == encoder.encode(chat)
    without = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
    assert encoder.encode([{"role": "user", "content": without}]).problem == "already_rendered"
