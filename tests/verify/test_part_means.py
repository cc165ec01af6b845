"""The means of a reward's parts count every response."""

from gvm_stream.verify.reward.history import PartMeans


def test_a_response_that_makes_the_reward_fail_lowers_rewards_and_lessens_no_penalty():
    parts = PartMeans()
    parts.add({"correct": 1.0, "length": -0.5})
    for _ in range(3):
        parts.add({}, failed=True)
    assert parts.means() == {"correct": 0.25, "length": -0.5}
