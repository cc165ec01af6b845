"""Optimisers of the learner, the clipping of gradients, and averages of the weights."""
