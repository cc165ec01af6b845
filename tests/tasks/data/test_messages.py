"""Generated conversations against `apply_chat_template`, with the templates of several families."""

import json
import random
from importlib.resources import files

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.file import parse_config
from gvm_stream.tasks.data.chat_template import TEMPLATE_ERRORS, PromptEncoder
from gvm_stream.tasks.data.prepare import prepare_prompts
from gvm_stream.tasks.data.rows.prompt import read_prompt
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.verify.reward.columns import ROW, decode_columns

EVERYTHING = "{% for m in messages %}{{ m | tojson }}<|im_end|>{% endfor %}:"
PARTS = "{% for m in messages %}{% for part in m.content %}{{ part.text }};{% endfor %}{% endfor %}"
CONTENTS = "{% for m in messages %}{{ m.content }}{% endfor %}"
SPELLED = "<|stop|>"


def reader(template, **keys):
    vocabulary = {byte: number for number, byte in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}
    backend = Tokenizer(models.BPE(vocabulary, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="<|im_end|>", pad_token=SPELLED, chat_template=template
    )
    data = DataSection(max_prompt_tokens=9000, **keys)
    encoder = PromptEncoder(tokenizer, data)

    def read(chat, **columns):
        row = RawRow(chat, "A", None, 1, columns, False, "")
        return read_prompt(data, VerifierSection(kind="exact"), encoder, "train", row)

    return tokenizer, read


def ids_of(prompt):
    return np.frombuffer(prompt.tokens, "<i4").tolist()


def conversation(draw):
    def text():
        return draw.choice(["a", " é\n", 'say "b"', "{{ c }}", f"d{SPELLED} "]) + str(draw.randrange(99))

    def some(**fields):
        return {key: value for key, value in fields.items() if draw.random() < 0.4}

    def call():
        arguments = draw.choice([dict, dict, json.dumps])({text(): [text(), 1.5, None]})
        return {"type": "function", "function": {"name": "f", "arguments": arguments}, **some(id="call")}

    chat = [{"role": draw.choice(["system", "developer", "side-note"]), "content": text()}] * draw.randrange(2)
    for _ in range(draw.randint(1, 2)):
        chat.append({"role": "user", "content": text(), **some(name=text())})
        for _ in range(draw.randrange(3)):
            calls = [call() for _ in range(draw.choice([1, 1, 2]))]
            content = draw.choice([{}, {"content": None}, {"content": ""}, {"content": text()}])
            chat.append({"role": "assistant", **content, "tool_calls": calls, **some(reasoning_content=text())})
            for _ in calls:
                result = draw.choice([text(), text(), "", 7, {"rows": [text()]}])
                chat.append({"role": "tool", "content": result, **some(name="f", tool_call_id="call")})
        chat.append({"role": "assistant", "content": text()})
    return chat


@pytest.mark.parametrize("family", ["", "qwen2_5", "qwen3", "llama3_1", "gptoss", "glm4moe"])
def test_a_conversation_reaches_the_model_as_its_template_renders_it(family):
    tokenizer, read = reader((files("trl") / f"chat_templates/{family}.jinja").read_text() if family else EVERYTHING)
    with_results = 0
    for seed in range(100):
        *chat, answer = conversation(random.Random(seed))
        prompt = read([*chat, answer] if seed % 2 else chat)
        try:
            expected = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        except TEMPLATE_ERRORS:
            assert prompt.problem == "template_refused"
            continue
        assert tokenizer.decode(ids_of(prompt)) == expected
        assert ids_of(prompt).count(tokenizer.eos_token_id) == expected.count(tokenizer.eos_token)
        assert tokenizer.pad_token_id not in ids_of(prompt)
        assert prompt.answered == seed % 2
        with_results += chat[-1]["role"] == "tool"
    assert with_results >= 5


@pytest.mark.parametrize(("template", "expected"), [(PARTS, "a;b;"), (CONTENTS, "a\nb")])
def test_text_parts_are_joined_only_for_a_template_that_takes_none(template, expected):
    tokenizer, read = reader(template)
    prompt = read([{"role": "user", "content": [{"type": "text", "text": text} for text in "ab"]}])
    assert tokenizer.decode(ids_of(prompt)) == expected


@pytest.mark.parametrize(("template", "different"), [(EVERYTHING, 3), (CONTENTS, 1)])
def test_fields_tell_prompts_apart_only_if_the_model_sees_them(template, different):
    _, read = reader(template)
    fields = [{}, {"name": None}, {"name": "Al"}, {"name": "Bo"}]
    assert len({read([{"role": "user", "content": "?", **more}]).text for more in fields}) == different


def test_options_follow_the_question_and_not_the_result_of_a_tool():
    _, read = reader(CONTENTS, choice_columns=("choices",))
    chat = [{"role": role, "content": "?"} for role in ("user", "assistant", "tool")]
    assert read(chat, choices=["x", "y"]).text == "user: ?\n\nA. x\nB. y\n\nassistant: ?\n\ntool: ?"


@pytest.mark.parametrize("prompt", [{}, {"prompt": "Play."}, {"prompt": ""}, {"prompt": {"level": 1}}])
def test_an_agent_gets_whole_rows_whatever_their_prompts(tmp_path, prompt):
    rows = [{**prompt, "seed": seed, "board": {"cells": "." * 500}} for seed in range(60)]
    (file := tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, [*rows, rows[0]])))
    data = {"source": "jsonl", "train": str(file), "max_prompt_tokens": 40, "heldout_share": 0.2}
    config = parse_config({"model": {"path": "m"}, "data": data, "environment": {"agent": "a:b"}}, "run.toml")
    found = prepare_prompts(config.data, reader(CONTENTS)[0], end_tokens=(), verifier=config.verifier)
    given = [decode_columns(one.columns)[ROW] for one in found.train + found.heldout]
    assert sorted(given, key=lambda row: row["seed"]) == rows
    assert [(bad.row, bad.problem) for bad in found.bad_rows] == [(61, "duplicate")]
