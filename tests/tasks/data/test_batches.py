"""Rows that are prepared in batches give the prompts that each gives alone."""

from itertools import product

import pytest
from tokenizers import processors

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.prepare import ANY_TEXT, load_tokenizer
from gvm_stream.tasks.data.rendering import render_all
from gvm_stream.tasks.data.row_check import NUMBER_KINDS, Gold, read_gold
from gvm_stream.tasks.data.rows.prompt import read_prompt, read_prompts
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.verify.gold_answers import gold_problem
from tests.support import ROOT

PROMPTS = [
    *("1+1=", " 2 ", "", "3<|end|>4", "<|user|>5<|assistant|>", "6" * 50, 7, "8-8="),
    [{"role": "system", "content": "1"}, {"role": "user", "content": "2"}],
    [{"role": "user", "content": "1"}, {"role": "assistant", "content": "2"}, {"role": "user", "content": "3"}],
    [{"role": "user", "content": [{"type": "text", "text": "4"}]}],
    [{"role": "user", "content": "5", "name": "6"}],
]
REFUSING = "{{ raise_exception('no') if '8-8' in messages[-1].content else messages[-1].content }}="


@pytest.fixture
def tokenizer():
    return load_tokenizer(str(ROOT / "examples" / "arithmetic" / "model"))


def rows_of(prompts):
    return [RawRow(prompt, "1", number=n, columns={"prompt": prompt}) for n, prompt in enumerate(prompts)]


@pytest.mark.parametrize(
    "keys",
    [{}, {"system": "9"}, {"format": "raw"}, {"chat_template": REFUSING}]
    + [{"convention": "trl", "format": form} for form in ("chat", "raw")],
)
def test_a_batch_has_the_prompts_of_single_rows(tokenizer, keys):
    added = [(token, tokenizer.convert_tokens_to_ids(token)) for token in ("<|user|>", "<|end|>")]
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing("<|user|> $A <|end|>", None, added)
    tokenizer.backend_tokenizer.enable_truncation(3)  # as some tokenizer.json have it
    data, rows = DataSection(**{"format": "chat", "max_prompt_tokens": 20} | keys), rows_of(PROMPTS)
    together = list(read_prompts(data, ANY_TEXT, PromptEncoder(tokenizer, data), "train", rows))
    assert together == [
        (row, read_prompt(data, ANY_TEXT, PromptEncoder(tokenizer, data), "train", row)) for row in rows
    ]


def test_ordinary_rows_take_few_calls_of_the_template_and_the_tokenizer(tokenizer, monkeypatch):
    data, calls = DataSection(format="chat"), []
    encoder = PromptEncoder(tokenizer, data)
    for name in ("__call__", "apply_chat_template"):
        real = getattr(type(tokenizer), name)
        monkeypatch.setattr(type(tokenizer), name, lambda *a, real=real, **k: calls.append(1) or real(*a, **k))
    assert len(list(read_prompts(data, ANY_TEXT, encoder, "train", rows_of(map(str, range(1000)))))) == 1000
    assert len(calls) < 20


@pytest.mark.parametrize(
    "body",
    [
        "{% if messages[0].role == 'system' %}{% set system = messages[0].content %}{% set messages = messages[1:] %}"
        "{% endif %}{{ system }}:{{ messages[0].content }}",
        "{% macro show() %}{{ seen.count }}{% endmacro %}{% set seen = namespace(count=0) %}"
        "{% for one in messages %}{% set seen.count = seen.count + loop.index %}{% endfor %}{{ show() }}",
        "{% if messages | length > 1 %}{% set tools = 'own' %}{% endif %}{{ tools }}{{ add_generation_prompt }}",
    ],
)
def test_conversations_share_nothing_in_the_template(tokenizer, body):
    chats = [PROMPTS[8], PROMPTS[11], PROMPTS[9], PROMPTS[11]]
    for before, after in product(["", "\n", "  "], ["", "\n", "\r\n", "\n\n", "\n  "]):
        given = {"chat_template": before + body + after}
        expected = tokenizer.apply_chat_template(chats, add_generation_prompt=True, tokenize=False, **given)
        assert render_all(tokenizer, chats, given) == expected


@pytest.mark.parametrize("kind", sorted(NUMBER_KINDS))
def test_the_verifiers_can_use_the_plain_numbers_that_they_are_not_asked_about(kind):
    verifier = VerifierSection(kind=kind)
    for answer in ("0", "-0", "007", -12, "1.50", "1.000", "9" * 15, f"-{'9' * 15}.{'9' * 15}"):
        assert gold_problem(verifier, "", str(answer)) == ""
        assert read_gold(RawRow("?", answer), verifier) == Gold(str(answer), "")
