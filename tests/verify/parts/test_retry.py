"""The retry policy, in virtual time."""

from collections import Counter

import pytest
import trio

from gvm_stream.verify.parts.retry import RequestFailure, RetryPolicy, backoff_s


async def results(request, calls):
    policy, found = RetryPolicy(retries=4, total_s=275, first_pause_s=0.5, concurrency=128), []

    async def call():
        found.append(await policy.call(request))

    async with trio.open_nursery() as nursery:
        for _ in range(calls):
            nursery.start_soon(call)
    return found


@pytest.mark.parametrize("headers", [{"retry-after": "1"}, {}])
async def test_a_rate_limit_loses_no_call_and_little_time(autojump_clock, headers):
    sent = Counter()

    async def request(left_s):
        sent[second := int(trio.current_time())] += 1
        refused = sent[second] > 8
        await trio.sleep(0.01 if refused else 0.3)
        return RequestFailure.of_reply(429, "", headers) if refused else "reply"

    assert await results(request, 256) == ["reply"] * 256
    assert sent.total() < 1500
    assert trio.current_time() < 60  # the server needs 32 s


async def test_all_calls_fail_soon_with_the_words_of_a_server_that_refuses_everything(autojump_clock):
    async def request(left_s):
        await trio.sleep(0.01)
        return RequestFailure.of_reply(503, "back\n soon", {})

    assert {one.reason for one in await results(request, 256)} == {"status 503: back soon in 5 attempts"}
    assert trio.current_time() < 30


async def test_the_retry_after_of_one_call_pauses_all(autojump_clock):
    policy, sent = RetryPolicy(retries=1, total_s=60, first_pause_s=0.5, concurrency=8), []

    async def request(left_s):
        sent.append(trio.current_time())
        return "reply" if sent[1:] else RequestFailure.of_reply(429, "", {"retry-after": "20"})

    async with trio.open_nursery() as nursery:
        nursery.start_soon(policy.call, request)
        await trio.sleep(1)
        assert await policy.call(request) == "reply"
    assert sent == [0, 20, 20]


def test_pauses_double_up_to_a_limit_with_jitter():
    assert [backoff_s(0.1, failures) for failures in (1, 2, 5, 5000)] == pytest.approx([0.1, 0.2, 1.6, 8], rel=0.25)
    assert len({backoff_s(0.1, 3) for _ in range(5)}) == 5
