"""The second task for learning comparisons: its prompts, its demonstrations and the files of a run."""

from __future__ import annotations

import json
import random
from pathlib import Path

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.sorting_task import make
from benchmarks.sorting_task.words import Word, careless_demonstration, correct_demonstration, draw_from, draw_word
from gvm_stream.config.file import load_config
from gvm_stream.verify.rules import judge
from gvm_stream.verify.verdict import VerdictScored, VerifyItem
from tests.support import ROOT

MAIN_JOB = ROOT / "examples" / "arithmetic.toml"
VERIFIER = load_config(MAIN_JOB).verifier

seeds = st.integers(min_value=0, max_value=2**32).map(random.Random)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Everything that a run needs, with a model that saw a single batch."""
    made, threads = tmp_path_factory.mktemp("sorting"), torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(make, "report", lambda *_: None)  # samples thousands of responses
        make.make(made, steps=1)
    torch.set_num_threads(threads)
    return made


def rows(path: Path) -> list[dict[str, str | int]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def by_counting(letters: str) -> str:
    """The sorted word, from how many of its letters come before each."""
    return "".join(next(x for x in letters if sum(y < x for y in letters) == place) for place in range(len(letters)))


def test_the_demonstration_inserts_one_letter_a_line() -> None:
    assert correct_demonstration(Word("dbca")) == "b:bd\nc:bcd\na:abcd\n####abcd"
    assert careless_demonstration(Word("dbca"), random.Random(0), slip_rate=1) == "b:db\nc:dcb\na:dacb\n####dacb"


@given(seeds)
def test_words_are_3_to_7_different_letters(rng: random.Random) -> None:
    letters = draw_word(rng).prompt
    assert 3 <= len(set(letters)) == len(letters) <= 7
    assert letters.isascii()
    assert letters.islower()


def test_training_and_heldout_prompts_never_meet_and_answers_are_right(folder: Path) -> None:
    train, heldout = rows(folder / "train.jsonl"), rows(folder / "heldout.jsonl")
    assert (len(train), len(heldout)) == (1024, 400)
    assert len({row["prompt"] for row in train + heldout}) == 1424
    for row in train + heldout:
        prompt = str(row["prompt"])
        assert row == {"prompt": prompt, "answer": by_counting(prompt), "level": len(prompt)}


def test_the_warm_start_sees_no_heldout_prompt(folder: Path) -> None:
    heldout = {row["prompt"] for row in rows(folder / "heldout.jsonl")}
    rng = random.Random(0)
    assert not heldout & {make.careless_word(rng)[0] for _ in range(5000)}


@given(seeds)
def test_the_verifier_accepts_correct_demonstrations_and_rejects_careless_ones(rng: random.Random) -> None:
    word = draw_from("train", rng)
    responses = [correct_demonstration(word), careless_demonstration(word, rng, slip_rate=1)]
    verdicts = [judge(VERIFIER, VerifyItem(answer=word.answer, response=response)) for response in responses]
    rewards = [verdict.reward for verdict in verdicts if isinstance(verdict, VerdictScored)]
    assert rewards == [1, word.prompt == word.answer]  # nothing can go wrong with a word that is sorted


def test_the_run_has_the_settings_of_the_main_job_and_its_own_files(folder: Path) -> None:
    config, main_job = load_config(folder / "run.toml"), load_config(MAIN_JOB)
    assert (config.model.path, config.data.train) == (str(folder / "model"), str(folder / "train.jsonl"))
    assert config.data.heldout == str(folder / "heldout.jsonl")
    assert config.run.dir != main_job.run.dir
    assert (folder / "model" / "model.safetensors").exists()
    replace = msgspec.structs.replace
    data = replace(config.data, train=main_job.data.train, heldout=main_job.data.heldout)
    same_paths = replace(config, run=main_job.run, model=main_job.model, data=data)
    assert same_paths == main_job
    assert replace(config.run, dir=main_job.run.dir) == main_job.run
