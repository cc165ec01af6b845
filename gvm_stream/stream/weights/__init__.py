"""Weights of policy versions: the learner writes and serves them, and producers fetch, check and load them."""
