"""The evaluation before training tells the first batch which labels are worth their tokens."""

import json
from collections import Counter

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import Scored
from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.broker.storage.journal import AttemptResult, Reported, WeightsPublished
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from tests.support import ROOT

TOPICS = {"short": (0.5, 5), "long": (0.5, 30), "hard": (0.0, 5)}
"""Acceptance rate and response length."""


def topic(prompt):
    return list(TOPICS)[int(prompt.text.split("+")[0]) % 3]


def prepared(folder, *keys, heldout_column="topic"):
    for name, numbers, column in (("train", range(100, 900), "topic"), ("heldout", range(900, 996), heldout_column)):
        rows = [{"prompt": f"{i}+1=", "answer": i + 1, column: list(TOPICS)[i % 3]} for i in numbers]
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    files = [f"data.{name}={folder / name}.jsonl" for name in ("train", "heldout")]
    usual = "run.recipe=single", "allocation.prompts_per_step=64", "eval.samples=1", "eval.greedy=false"
    config = load_config(ROOT / "examples" / "arithmetic.toml", [*files, *usual, *keys])
    return config, prepare_prompts(config.data, load_tokenizer(config.model.source), end_tokens=(1,))


def first_batch(config, prompts, restart_after=None, slots=64):
    """Return the prompts of the first batch."""
    state, by_id = initial_state(config, prompts), {one.id: one for one in prompts.train + prompts.heldout}
    state.apply(WeightsPublished(0, 0))
    rng = np.random.default_rng(0)
    for seq, item in enumerate(items := state.apply_asked("producer", 1000, 0)):
        rate, tokens = TOPICS[topic(by_id[item.prompt])]
        outcome = Scored(reward=float(rng.random() < rate), tokens=tokens, seconds=0, oldest_version=0)
        state.apply(Reported("producer", seq, (AttemptResult(item.rollout_id, 0, outcome),), 0))
        if restart_after is not None and item is items[restart_after]:
            saved, state = msgspec.msgpack.encode(state.state_dict()), initial_state(config, prompts)
            state.load_state_dict(msgspec.msgpack.decode(saved))
    return [by_id[item.prompt] for item in state.apply_asked("producer", slots, 0)]


@pytest.mark.parametrize("named", [[], ['data.label_columns=["topic"]']])
@pytest.mark.parametrize("split", [[], ['data.heldout=""', "data.heldout_share=0.125"]])
def test_the_first_batch_prefers_labels_with_short_responses_and_mixed_rewards(named, split, tmp_path):
    counts = Counter(map(topic, first_batch(*prepared(tmp_path, *named, *split))))
    assert counts["short"] > 3 * max(counts["long"], counts["hard"])


def test_the_adaptive_rule_selects_from_its_first_batch_on(tmp_path, monkeypatch):
    monkeypatch.setitem(TOPICS, "long", (1.0, 30))  # solved; two mixed sources would get nearly even shares
    counts = Counter(map(topic, first_batch(*prepared(tmp_path, "run.recipe=recommended"), slots=1000)))
    assert min(counts["short"], counts["hard"]) > 2 * counts["long"]  # hard prompts keep their share


@pytest.mark.parametrize("restart_after", [40, -1])
def test_a_restart_during_or_after_the_evaluation_changes_nothing(restart_after, tmp_path):
    run = prepared(tmp_path)
    assert first_batch(*run, restart_after) == first_batch(*run)


def test_held_out_rows_without_the_column_prefer_no_label(tmp_path):
    config, prompts = prepared(tmp_path, 'data.label_columns=["topic"]', heldout_column="other")
    counts = Counter(map(topic, first_batch(config, prompts)))
    assert not prompts.heldout_labels
    assert min(counts[name] for name in TOPICS) >= 14
