"""What the allocator makes of prompts with image ids."""

import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator import OnlineAllocator
from gvm_stream.allocator.estimates.features import encode
from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prompts import Prompt
from tests.support import ROOT
from tests.support.scripted_peers import prompt_set


def state_of(rows):
    tokens = [np.array(row, "<i4").tobytes() for row in rows]
    train = tuple(Prompt(id=f"train-{i}", text="", answer="", tokens=one) for i, one in enumerate(tokens))
    config = load_config(ROOT / "examples" / "arithmetic.toml", ["data.images=true"])
    return initial_state(config, replace(prompt_set(), train=train))


def test_an_image_costs_its_tokens_unless_another_prompt_begins_with_the_same():
    state = state_of([1, *[image] * 64, 2, last] for image, last in ((-7, 3), (-7, 4), (-8, 3), (1 - 2**31, 3)))
    assert state.allocator.estimates.prompt_tokens(np.arange(4)).tolist() == [1, 1, 66, 66]


def test_the_prior_sees_the_text_beside_a_large_image(monkeypatch):
    seen = []
    monkeypatch.setattr(OnlineAllocator, "describe", lambda _, ids, features: seen.append(encode(features, len(ids))))
    state_of([*[image] * 1003, *range(first, first + 20)] for image, first in ((-7, 0), (-8, 0), (-9, 50)))
    one, same_text, other_text = seen[0].dense["tokens"] / 127
    assert one @ same_text > 0.9 > 0.3 > one @ other_text
    assert seen[0].dense["length"].tolist() == [[10]] * 3
