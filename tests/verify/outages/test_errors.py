"""Errors of a reward function behind a real pool: those of a response are failures, and all others are not."""

import anyio
import pytest

from gvm_stream.config import VerifierSection
from gvm_stream.verify.outages.scoring import evaluate, score
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable, VerifyItem

REWARD = """
def reward(response, answer):
    if response == "slow":
        raise TimeoutError("no reply")
    if response == "refused":
        raise ConnectionResetError("no reply")
    return None if response == "unsure" else 2.0 * (int(response) == int(answer)) - 1
"""
OF_LISTS = """
import pathlib, statistics

def correct(completions, answer, **_):
    if pathlib.Path(__file__).with_name("down").exists():
        raise RuntimeError("the service is down")
    return [float(int(text) == int(gold)) for text, gold in zip(completions, answer)]

def centred(completions, answer, **_):
    rewards = correct(completions, answer)
    statistics.stdev(rewards)  # which raises for a single one
    return [reward - statistics.mean(rewards) for reward in rewards]
"""


@pytest.mark.parametrize("outage_s", [0.0, 60.0])
async def test_only_an_error_that_the_response_causes_is_a_failure(tmp_path, outage_s):
    (tmp_path / "own.py").write_text(REWARD)
    settings = VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=1, outage_s=outage_s)
    async with VerifierPool(settings) as pool:

        async def verdict(response, answer="7"):
            return (await score(pool, [VerifyItem(answer=answer, response=response)]))[0]

        assert [(await verdict(response)).reward for response in ("7", "8")] == [1, -1]
        failure = await verdict("seven")
        others = [await verdict("7", "n/a"), *[await verdict(response) for response in ("slow", "refused", "unsure")]]
    assert isinstance(failure, VerdictScored)
    assert (failure.accepted, failure.reward, "invalid literal" in failure.error) == (False, -1, True)
    assert [type(other) for other in others] == [VerdictUnscorable] * 4


async def test_an_evaluation_counts_every_response_whose_row_works(tmp_path):
    (tmp_path / "own.py").write_text(REWARD)
    settings = VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=1)
    items = [VerifyItem(answer="7", response=response) for response in ("slow", "refused", "unsure", "7")]
    *counted, of_bad_row = await evaluate(settings, [items, [VerifyItem(answer="n/a", response="7")]], ())
    assert [verdict.accepted for verdict in counted] == [False, False, False, True]
    assert isinstance(of_bad_row, VerdictUnscorable)


def of_lists(tmp_path, name):
    (tmp_path / "own.py").write_text(OF_LISTS)
    return VerifierSection(kind="python", function=f"{tmp_path}/own.py:{name}", workers=1, success_threshold=0.5)


def group(*responses, answer="7"):
    return [VerifyItem(answer=answer, response=response, columns="{}", prompt=answer) for response in responses]


@pytest.mark.parametrize(("name", "rewards"), [("correct", [1, 0, 0]), ("centred", [0.5, -0.5, -0.5])])
async def test_an_error_in_a_group_is_the_failure_of_its_cause_and_the_rest_is_scored_together(tmp_path, name, rewards):
    async with VerifierPool(of_lists(tmp_path, name)) as pool:
        await score(pool, group("7", "8"), pool.take_lists)
        verdicts = await score(pool, group("7", "seven", "8"), pool.take_lists)
        of_bad_row = await score(pool, group("7", "8", answer="n/a"), pool.take_lists)
    assert [(one.reward, bool(one.error)) for one in verdicts] == [*zip(rewards, [False, True, False], strict=True)]
    assert [type(one) for one in of_bad_row] == [VerdictUnscorable] * 2


async def test_an_error_in_every_group_is_no_outage_but_one_for_every_response_is(tmp_path):
    async def remove_when_waiting():
        while not pool.outages.reason:  # noqa: ASYNC110
            await anyio.sleep(0.05)
        (tmp_path / "down").unlink()

    async with VerifierPool(of_lists(tmp_path, "correct")) as pool, anyio.create_task_group() as tasks:
        pool.outages.has_worked = True
        before = await score(pool, group("seven", "7"), pool.take_lists)
        (tmp_path / "down").touch()
        tasks.start_soon(remove_when_waiting)
        after = await score(pool, group("seven", "7"), pool.take_lists)
    assert [(one.accepted, bool(one.error)) for one in before + after] == [(False, True), (True, False)] * 2


async def test_a_reward_that_raises_on_every_wrong_answer_gives_failures(tmp_path):
    (tmp_path / "own.py").write_text("def reward(response, answer):\n    assert response == answer\n    return 1\n")
    async with VerifierPool(VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=1)) as pool:
        for answer in "97":  # on the first row, the response is right
            await score(pool, [VerifyItem(answer=answer, response=answer, prompt=answer)])
        (verdict,) = await score(pool, [VerifyItem(answer="8", response="9")])
    assert (verdict.accepted, verdict.reward) == (False, 0)


async def test_an_evaluation_counts_an_error_that_comes_before_the_first_reward(tmp_path):
    slow = "import time\n" + REWARD.replace("    return None if", "    time.sleep(response == '7')\n    return None if")
    (tmp_path / "own.py").write_text(slow)
    settings = VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=2)
    items = [VerifyItem(answer="7", response=response) for response in ("seven", "7")]
    assert [verdict.accepted for verdict in await evaluate(settings, [items], ())] == [False, True]
