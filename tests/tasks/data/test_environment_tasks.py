"""The tasks of an environment: which are held out, and that every process plays the one that was listed."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable, Sequence

import msgspec
import pytest

from gvm_stream.config import Config
from gvm_stream.tasks.data import environment_tasks
from gvm_stream.tasks.data.prepare import load_tokenizer
from gvm_stream.tasks.data.prompt_store import describe
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from gvm_stream.tasks.environments.messages import Task, Tasks
from gvm_stream.tasks.environments.start import command_of
from gvm_stream.verify.verdict import VerdictScored, VerifyItem
from tests.support import forks
from tests.support.episodes import configured, ended, environments, request


def prepared(config: Config) -> PromptSet:
    return environment_tasks.prepare_tasks(config, load_tokenizer(config.model.source), end_tokens=())


async def played(config: Config, prompts: Sequence[Prompt]) -> list[str]:
    """Return the answer of the task that each rollout had, or why it had none."""
    items = [VerifyItem(answer="", response="", columns=prompt.columns) for prompt in prompts]
    async with environments(config) as episodes:
        requests = [request(i, "one turn", config.sampling.max_tokens) for i in range(len(items))]
        episodes.submit([msgspec.structs.replace(one, judged=item) for one, item in zip(requests, items, strict=True)])
        verdicts = [done.verdict for _, done in sorted((await ended(episodes, len(items))).items())]
    return [f"{verdict.reward:.0f}" if isinstance(verdict, VerdictScored) else str(verdict) for verdict in verdicts]


@pytest.mark.stream
@pytest.mark.timeout(400)
async def test_another_process_plays_the_listed_tasks_or_says_that_it_cannot() -> None:
    config = configured("--environment.id=drawn_tasks", "--sampling.max_tokens=4")
    with forks.quick_start():
        found = prepared(config)
    assert (len(found.train), len(found.heldout)) == (9, 3)
    prompts = found.heldout + found.train
    *answers, large_and_unseeded = await played(config, prompts)
    assert answers == [prompt.answer for prompt in prompts[:-1]]
    assert "draw the tasks with a seed" in large_and_unseeded


@pytest.mark.stream
@pytest.mark.timeout(400)
@pytest.mark.skipif("OLDER" not in os.environ, reason="`make test-other-releases` installs verifiers 0.3")
@pytest.mark.parametrize(("heldout_args", "count"), [("{}", 2), ("{evaluated=4}", 4)])
async def test_an_older_environment_is_measured_on_its_own_set(heldout_args: str, count: int) -> None:
    given = "id=older_tasks", f"python={os.environ['OLDER']}", "args={evaluated=2}", f"heldout_args={heldout_args}"
    config = configured(*(f"--environment.{each}" for each in given))
    found = prepared(config)
    assert (len(found.train), len(found.heldout)) == (8, count)
    assert await played(config, found.heldout) == [prompt.answer for prompt in found.heldout]


def task(text: object, key: object, answer: str = "") -> Task:
    return Task(messages=[{"role": "user", "content": f"{text}="}], answer=answer, key=str(key))


def sums(numbers: Iterable[int], label: str = "") -> list[Task]:
    return [task(number, (label, number)) for number in numbers]


def split(train: list[Task], heldout: list[Task]) -> PromptSet:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(environment_tasks, "read_tasks", lambda _: Tasks(train=train, heldout=heldout))
        return prepared(configured("--data.heldout_share=0.25"))


@pytest.mark.parametrize(
    ("train", "heldout", "counts", "said"),
    [
        (sums(range(8)) * 3, [], (18, 2), "4 train rows left out, heldout_in_train"),
        ([task(i % 8, i, "1") for i in range(24)], [], (18, 2), "4 train rows left out"),
        (sums(range(8)), sums(range(6, 9), "test"), (6, 3), "rows 7, 8 (row 7: the same task as heldout-1)"),
        (sums(range(8)), sums(range(8)), (6, 2), "data.heldout_share of these is held out instead"),
    ],
    ids=["repeated", "repeated with ids", "overlapping", "one set for both"],
)
def test_held_out_tasks_are_not_trained_on(
    train: list[Task], heldout: list[Task], counts: tuple[int, int], said: str
) -> None:
    found = split(train, heldout)
    assert (len(found.train), len(found.heldout)) == counts
    assert not {prompt.text for prompt in found.train} & {prompt.text for prompt in found.heldout}
    assert said in describe(found)


def test_games_that_begin_alike_are_told_apart_by_their_seed_or_number() -> None:
    games = [task(1, seed) for seed in range(9)]
    assert [prompt.id for prompt in split(games[:4], games[2:]).train] == ["train-1", "train-2"]
    assert len(split(games[:1] * 8, []).train) == 6


@pytest.mark.parametrize("heldout", [[], sums([1])])
def test_a_single_task_is_trained_on(heldout: list[Task]) -> None:
    found = split(sums([1]), heldout)
    assert (len(found.train), len(found.heldout), found.trained_on) == (1, len(heldout), len(heldout))


def test_the_share_does_not_depend_on_the_order() -> None:
    one, other = ({prompt.text for prompt in split(sums(range(40))[::step], []).heldout} for step in (1, -1))
    assert one == other


def test_sets_have_the_same_order_in_every_worker(monkeypatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (python, *_), variables = command_of(configured())
    first, second = (subprocess.check_output([python, "-c", "print(hash('a'))"], env=variables) for _ in range(2))
    assert first == second
