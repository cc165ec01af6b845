"""What a reward says. Verifiers share this with the allocator without importing it, and numpy with it."""

SUCCESS_REWARD = 0.5
"""A rollout with at least this reward is a success, unless its success is stated."""
MAX_PARTS = 32
"""Number of parts of a reward that get a curve."""
MAX_PART_NAME = 80


def is_success(reward: float, success: bool | None) -> bool:
    return reward >= SUCCESS_REWARD if success is None else success
