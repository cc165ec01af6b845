"""The choice of a renderer, and how turns are read and continued."""

from __future__ import annotations

import json

import pytest

from gvm_stream.errors import ConfigError
from gvm_stream.tasks.environments.renderers import make_renderer, renderer_of
from gvm_stream.tasks.environments.start import setup_of
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.check import CALLS, NAME, SCHEMA
from tests.support.characters import character_tokenizer
from tests.support.tool_model import TEMPLATE, call, tool_config

QWEN = ["<|im_start|>", "<|im_end|>", "<|endoftext|>", "<|vision_start|>", "<|vision_end|>", "<|image_pad|>"]
GLM = ["[gMASK]", "<sop>", "<|system|>", "<|user|>", "<|assistant|>", "<|observation|>"]
TAGS = [
    f"<{slash}{name}>"
    for name in ("think", "tool_call", "tool_response", "arg_key", "arg_value")
    for slash in ("", "/")
]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    tokenizer = character_tokenizer(TEMPLATE)
    tokenizer.add_tokens([*QWEN, "<|video_pad|>", *GLM], special_tokens=True)
    tokenizer.add_tokens(TAGS)
    tokenizer.save_pretrained(folder)
    return folder


def syntax_of(model, **renderer):
    return ToolSyntax(tool_config(model, {"environment.renderer": renderer}), [SCHEMA])


def encoded(syntax, *texts):
    return [syntax.tokenizer.encode(text, add_special_tokens=False) for text in texts]


@pytest.mark.parametrize(
    ("prompt", "turn", "reasoning", "content"),
    [
        ("?", "\n<think>so</think>yes<end>", "so", "yes"),
        ("?<think>\n", "so</think>yes</think><end>", "so", "yes</think>"),
        ("?<think></think>", "yes</think><end>", None, "yes</think>"),
        ("Use <think> tags.", "yes<end>", None, "yes"),
        ("?", f"<think>cut off {call(NAME)}", f"cut off {call(NAME)}", ""),
    ],
)
def test_reasoning_begins_a_turn_or_ends_its_prompt(model, prompt, turn, reasoning, content):
    syntax = syntax_of(model)
    message = syntax.parse(*encoded(syntax, prompt, turn))
    assert (message.get("reasoning_content"), message["content"]) == (reasoning, content)
    assert "tool_calls" not in message


def test_tool_parser_names_the_family_whose_calls_are_read(model):
    turn = f"<tool_call>\n<function={NAME}>\n<parameter=x>\ny\n</parameter>\n</function>\n</tool_call><end>"
    plain, of_family = syntax_of(model), syntax_of(model, tool_parser="qwen3.5")
    assert "tool_calls" not in plain.parse(*encoded(plain, "?", turn))
    assert of_family.parse(*encoded(of_family, "?", turn))["tool_calls"] == CALLS


@pytest.mark.parametrize(
    ("renderer", "words"),
    [({"tool_parser": "glm"}, "'glm'.*glm-4.5"), ({"thinking_retention": "all"}, "thinking_retention needs a family")],
)
def test_a_setting_that_a_template_cannot_follow_is_refused(model, renderer, words):
    with pytest.raises(ConfigError, match=f"environment.renderer = .*{words}"):
        syntax_of(model, **renderer)


def test_an_unknown_model_goes_by_its_template_and_each_token_has_its_message(model):
    config = tool_config(model, {"environment.renderer": {"name": "auto"}})
    renderer = make_renderer(*renderer_of(setup_of(config)))
    as_text = {"name": NAME, "arguments": json.dumps({"x": "y"})}
    chat = [
        {"role": "user", "content": "?"},
        {"role": "assistant", "content": "", "tool_calls": [{"function": as_text}]},
    ]
    rendered = renderer.render(chat)
    (expected,) = encoded(syntax_of(model), f"<system><user>?{call(NAME, x='y')}<end>")
    assert rendered.token_ids == expected
    assert rendered.message_token_spans() == [(0, 3), (3, len(expected))]


def test_several_results_are_appended_by_a_renderer_that_sorts_them_by_id(model):
    syntax = syntax_of(model, name="glm-5.3")
    prompt = syntax.render([{"role": "user", "content": "?"}], [SCHEMA])
    (turn,) = encoded(syntax, f"</think><tool_call>{NAME}</tool_call><tool_call>{NAME}</tool_call><|observation|>")
    results = [{"role": "tool", "name": NAME, "content": content} for content in ("7", "8")]
    added = syntax.tokenizer.decode(syntax.next_prompt(prompt, turn, results)[len(prompt + turn) :])
    assert "<tool_response>7</tool_response><tool_response>8</tool_response>" in added
