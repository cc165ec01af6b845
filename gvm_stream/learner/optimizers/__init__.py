"""Optimisers of the learner, their learning rates, the clipping of gradients, and averages of the weights."""
