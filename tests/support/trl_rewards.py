"""Reward functions that TRL makes. Its import is slow, so other workers do not get it."""

from trl import rewards as trl_rewards

cosine = trl_rewards.get_cosine_scaled_reward(max_len=8)
overlong = trl_rewards.get_soft_overlong_punishment(4, 2)
repetition = trl_rewards.get_repetition_penalty_reward(2)
