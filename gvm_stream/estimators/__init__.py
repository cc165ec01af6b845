"""Advantages and losses by name: what a rollout is worth, and what each of its tokens adds to the loss."""

from typing import Literal

KlEstimator = Literal["k1", "k2", "k3"]
