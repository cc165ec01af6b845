"""Rewards as people have them in TRL and verl."""

SHAPES = {
    "graded": (0.6, 0.7, None, 0.7),
    "summed": (1.0, 2.0, "acc", None),
    "negative": (-3.0, -1.0, None, -2.0),
    "threshold of a part": (5.0, 6.0, "acc", 1.0),
    "signs": (-1.0, 1.0, None, None),
}
"""The reward of a wrong and of a right response, and the part and the threshold that say so. `acc` is 0 or 1."""
