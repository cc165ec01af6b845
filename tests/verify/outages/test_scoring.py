"""Outages of a judge behind a real pool."""

import pytest
from aiohttp import web

from gvm_stream.config import VerifierSection
from gvm_stream.config.judges import JudgeSection
from gvm_stream.errors import StreamError
from gvm_stream.verify.outages.scoring import evaluate, score
from gvm_stream.verify.pool import VerifierPool
from tests.support.chat_api import chat_api
from tests.support.verifier_pool import ask, rewards


def judged(api):
    return VerifierSection(kind="judge", concurrency=4, judge=JudgeSection(url=api.url, model="m", rubric="True."))


async def test_the_cache_of_a_judge_hides_no_outage():
    with chat_api(0, *(web.Response(status=404, text="<html>") for _ in range(3))) as api:
        async with VerifierPool(judged(api)) as pool:
            assert rewards(await score(pool, [ask("Paris")]) + await score(pool, [ask("Rome")])) == [0.5, 0.4]
    assert pool.stats.judge_calls == 3


async def test_an_evaluation_fails_with_the_words_of_an_empty_account():
    refusals = [web.Response(status=402, text="add funds") for _ in range(2)]
    with chat_api(*refusals) as api, pytest.raises(StreamError, match="402: add funds"):
        await evaluate(judged(api), [[ask("Paris")]], ())
