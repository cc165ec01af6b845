"""Errors of a reward function behind a real pool: those of a response are failures, and all others are not."""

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


async def test_a_reward_that_raises_on_every_wrong_answer_gives_failures(tmp_path):
    (tmp_path / "own.py").write_text("def reward(response, answer):\n    assert response == answer\n    return 1\n")
    async with VerifierPool(VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=1)) as pool:
        await score(pool, [VerifyItem(answer="7", response="7")])
        (verdict,) = await score(pool, [VerifyItem(answer="8", response="9")])
    assert (verdict.accepted, verdict.reward) == (False, 0)


async def test_an_evaluation_counts_an_error_that_comes_before_the_first_reward(tmp_path):
    slow = "import time\n" + REWARD.replace("    return None if", "    time.sleep(response == '7')\n    return None if")
    (tmp_path / "own.py").write_text(slow)
    settings = VerifierSection(kind="python", function=f"{tmp_path}/own.py:reward", workers=2)
    items = [VerifyItem(answer="7", response=response) for response in ("seven", "7")]
    assert [verdict.accepted for verdict in await evaluate(settings, [items], ())] == [False, True]
