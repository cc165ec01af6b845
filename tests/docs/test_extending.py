"""The classes of docs/extending.md are found by the configuration beside them, and do what they say."""

from __future__ import annotations

import re
import sys
import tomllib

import numpy as np
import torch
from msgspec.structs import replace

from gvm_stream import methods
from gvm_stream.allocator import OnlineAllocator, Settings
from gvm_stream.common.user_code import import_class
from gvm_stream.config.file import parse_config
from gvm_stream.estimators.advantages import Group
from gvm_stream.estimators.losses import Responses
from gvm_stream.producers.engines.base import own_engine
from gvm_stream.stream.protocol.samples import decode_group
from gvm_stream.verify.verdict import Verifier, VerifyItem
from tests.support import ROOT
from tests.support import training as small

DOCS = (ROOT / "docs" / "extending.md").read_text()


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", DOCS, re.DOTALL)


def test_the_method_drops_what_is_truncated() -> None:
    exec(blocks("python")[1], found := {})
    group = decode_group(small.good_and_bad(small.make_model()))
    complete, other = group.samples
    mixed = replace(group, samples=(complete, replace(other, truncated=True)))
    config = parse_config({"model": {"path": "-"}, "data": {"train": "-"}}, "extending.md")
    (kept,) = found["CompleteOnly"](config, None, None).augment_batch([mixed], 0)
    assert [sample is complete for sample in kept.samples] == [True]


def test_the_classes_work_as_written(tmp_path, monkeypatch) -> None:
    (toml,) = blocks("toml")
    (tmp_path / "mine_of_docs.py").write_text(blocks("python")[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    raw = tomllib.loads(toml.replace("mine.py", "mine_of_docs.py"))
    config = parse_config(raw | {"model": {"path": "-"}, "data": {"train": "-"}}, "extending.md")

    allocator = OnlineAllocator(Settings(policy=config.allocation.policy, prompts_per_step=4), seed=0)
    allocator.add("abcd")
    assert {item.prompt for item in allocator.ask(32, 0)} == set("abcd")

    loaded = methods.load_methods(config, "all")
    (found,) = loaded.advantage.of_batch([Group(np.array([1.0, 0.0]), np.ones(2), np.zeros(2), 2, (1, 1))])
    assert found.tolist() == [0.875, -0.125]
    zero, column = torch.zeros(2, 1), torch.tensor(found)[:, None]
    terms = loaded.loss.terms(Responses.of(zero, zero, zero == 0, column, zero))
    torch.testing.assert_close(terms, -column * np.tanh(1), check_dtype=False)

    verifier = import_class("verifier.kind", config.verifier.kind, Verifier)(**config.verifier.options)
    assert [verifier.verify(VerifyItem(answer=gold, response="1+1=2\n####2")).reward for gold in "23"] == [1, 0]
    assert own_engine(config.producer.engine).__name__ == "Announcing"
