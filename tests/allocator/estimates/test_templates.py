"""Prompts that differ in their template get labels from their tokens, and other prompts get none."""

import json
import random
from collections import Counter

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Features, Settings
from gvm_stream.allocator.estimates.design import TEMPLATES, DesignMatrix
from gvm_stream.allocator.estimates.features import encode
from gvm_stream.integrations.features import row_features
from tests.support import ROOT

SOURCES, SIZE = 20, 50
SOURCE_OF = [i % SOURCES for i in range(SOURCES * SIZE)]
SYSTEM, REPLY = list(range(1000, 1200)), [1, 2, 3]


def free_text(rng):
    """Return tokens with the frequencies of words (Zipf's law), whose length says nothing."""
    return (10 + rng.zipf(1.3, 24) % 900).tolist()


def pool(before=True, after=False, sources=SOURCE_OF):
    rng = np.random.default_rng(0)
    own = [list(range(2000 + 6 * source, 2006 + 6 * source)) for source in sources]
    return [SYSTEM + fixed * before + free_text(rng) + fixed * after + REPLY for fixed in own]


def described(prompts, chunk=None, design=None, first=0, **features):
    design, chunk = design or DesignMatrix(), chunk or len(prompts)
    for start in range(0, len(prompts), chunk):
        some = prompts[start : start + chunk]
        design.grow(len(some))
        design.set(first + start + np.arange(len(some)), encode(Features(tokens=some, **features), len(some)))
    return design


def template_labels(design, count):
    columns = design.label_columns(np.arange(count))
    return {design.names[one.max()]: one.tolist() for one in columns if design.names[one.max()] in TEMPLATES}


def assert_one_column_each(columns, sources):
    assert len(set(zip(columns, sources, strict=True))) == len(set(sources)) == len(set(columns) - {0})


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize(("before", "after", "name"), [(1, 0, "beginning"), (0, 1, "ending"), (1, 1, "beginning")])
def test_each_template_gets_one_column_behind_a_common_system_prompt(before, after, name, as_text):
    prompts = pool(before, after)
    if as_text:
        prompts = [" ".join(chr(0x4E00 + token) for token in tokens) for tokens in prompts]
    labels = template_labels(described(prompts), len(prompts))
    assert list(labels) == [f"labels[{name}]"]
    assert_one_column_each(labels[f"labels[{name}]"], SOURCE_OF)


@pytest.mark.parametrize("sources", [SOURCE_OF, sorted(SOURCE_OF)])
@pytest.mark.parametrize("chunk", [1, SIZE, 333])
def test_prompts_may_come_a_few_at_a_time(chunk, sources):
    design = described(pool(sources=sources), chunk)
    assert_one_column_each(template_labels(design, len(sources))[TEMPLATES[0]], sources)


def test_a_loaded_state_knows_the_templates_and_finds_further_ones():
    sources = [0] * 30 + [1] * 30 + [2] * 8 + [2] * 8 + [0, 1] * 4
    prompts, design = pool(sources=sources), DesignMatrix()
    design.grow(68)
    design.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(described(prompts[:68]).state_dict())))
    described(prompts[68:], design=design, first=68)
    assert_one_column_each(template_labels(design, len(sources))[TEMPLATES[0]], sources)


def test_prompts_without_a_template_are_a_source_beside_one_with():
    prompts = pool(before=False)[:900] + pool(sources=[0] * 20)
    assert_one_column_each(template_labels(described(prompts), 920)[TEMPLATES[0]], [0] * 900 + [1] * 20)


def test_frequent_words_digits_and_copies_are_no_template():
    lines = (ROOT / "examples" / "arithmetic" / "train.jsonl").read_text().splitlines()
    sums = [f"What is {a} + {b}?" for a in range(100) for b in range(100)]
    copies = pool(before=False)[:20] * 50
    for prompts in (pool(before=False), [json.loads(line)["prompt"] for line in lines], sums, copies):
        assert not template_labels(described(prompts), len(prompts))


def test_a_template_that_a_given_label_stands_for_adds_nothing():
    assert not template_labels(described(pool(), labels={"source": SOURCE_OF}), len(SOURCE_OF))
    assert template_labels(described(pool(), labels={"half": [i % 2 for i in SOURCE_OF]}), len(SOURCE_OF))


def learnable_share(features):
    """Return the share of the rollouts of the two sources that are neither mastered nor hopeless."""
    rates, rollouts = [0.4] * 2 + [1.0] * 6 + [0.0] * 12, Counter()
    for seed in range(2):
        allocator, rng = BatchAllocator(Settings(policy="adaptive"), seed=seed), random.Random(seed)
        ids = [str(i) for i in range(len(SOURCE_OF))]
        allocator.describe(ids, features)
        for _ in range(15):
            chosen = [ids[i] for i in allocator.select(ids, count=16)]
            sampled = [name for name, size in zip(chosen, allocator.sizes(chosen), strict=True) for _ in range(size)]
            sources = [SOURCE_OF[int(name)] for name in sampled]
            allocator.commit(sampled, [float(rng.random() < rates[i]) for i in sources], tokens=[20] * len(sampled))
            rollouts.update(i < 2 for i in sources)
    return rollouts[True] / rollouts.total()


def test_every_form_of_a_source_gets_the_gain_of_a_label():
    plain = pool(before=False)
    rows = [
        {"prompt": str(tokens[200:]), "extra_info": {"source": i}} for i, tokens in zip(SOURCE_OF, plain, strict=True)
    ]
    forms = {
        "beginning": Features(tokens=pool()),
        "ending": Features(tokens=pool(before=False, after=True)),
        "column of a trainer": row_features(rows),
        "twice": Features(tokens=plain, labels={"file": SOURCE_OF, "source": SOURCE_OF}),
        "beside a label with one value": Features(
            tokens=plain, labels={"split": [0] * len(plain), "source": SOURCE_OF}
        ),
    }
    labelled = learnable_share(Features(tokens=plain, labels={"source": SOURCE_OF}))
    shares = {name: learnable_share(features) for name, features in forms.items()}
    assert labelled > 1.3 * learnable_share(Features(tokens=plain))
    assert {name: share for name, share in shares.items() if share < 0.8 * labelled} == {}
