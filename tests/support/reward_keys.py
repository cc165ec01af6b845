"""The keys of [verifier] that `train` makes of a reward."""

from gvm_stream.api.reward_keys import saved_reward, weighted_parts


def reward_keys(reward, path):
    return saved_reward(weighted_parts(reward), path)[0]
