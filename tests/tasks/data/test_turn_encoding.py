"""Encoding turn by turn gives the ids of the whole text."""

from functools import partial
from itertools import product

import pytest
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from gvm_stream.tasks.data.turn_encoding import by_turns


def tokenizer_with(prefix, others=(), **options):
    backend = Tokenizer(models.BPE({token: i for i, token in enumerate([*"a<e>▁ ", "▁a"])}, [("▁", "a")]))
    if prefix == "normalizer":
        backend.normalizer = normalizers.Prepend("▁")
    else:
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=prefix)
    backend.add_special_tokens([AddedToken("<e>", **{"normalized": False} | options), *others])
    return PreTrainedTokenizerFast(tokenizer_object=backend), backend.token_to_id("<e>")


@pytest.mark.parametrize("prefix", ["first", "always", "normalizer"])
@pytest.mark.parametrize(
    "options",
    [{}, {"others": ["a<"]}, {"others": ["<e><e>"]}]
    + [{name: True} for name in ("lstrip", "rstrip", "normalized", "single_word")],
)
def test_the_ids_are_those_of_the_whole_text(prefix, options):
    tokenizer, end = tokenizer_with(prefix, **options)
    whole = partial(tokenizer.encode, add_special_tokens=False)
    encode = by_turns(lambda texts: [*map(whole, texts)], tokenizer, end)
    for text in map("".join, product(["a", " ", "<e>"], repeat=4)):
        assert encode([text, text + "a"]) == [whole(text), whole(text + "a")], text


def test_shared_turns_are_encoded_once():
    asked = []
    encode = by_turns(lambda texts: asked.extend(texts) or [[] for _ in texts], *tokenizer_with("first"))
    encode(["rules<e>one<e>answer:"])
    encode(["rules<e>two<e>answer:", "rules<e>three<e>answer:"])
    assert asked == ["rules", "<e>one", "<e>answer:", "<e>two", "<e>three"]
