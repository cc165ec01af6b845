from unittest.mock import Mock

import trio

from gvm_stream.methods import ExtraRequest
from gvm_stream.producers.extra_requests import FIRST_ID, WithExtraRequests
from tests.support.tiny_models import prompt, requests_for


async def test_a_rollout_advances_with_its_own_request_and_with_its_extra_ones() -> None:
    method = Mock(prompt_requests=lambda: [ExtraRequest(prefix_ids=prompt(), max_tokens=1, temperature=0.0)])
    engine = Mock(progress={}, advancing=Mock(side_effect=[{2}, {FIRST_ID}, set()]))
    async with trio.open_nursery() as nursery:
        relay = WithExtraRequests(method, engine, nursery, Mock(), str)
        relay.submit(requests_for([prompt(1), prompt(1), prompt(2)]))
        assert [relay.advancing() for _ in range(3)] == [{2}, {0, 1}, set()]
        nursery.cancel_scope.cancel()
