"""Estimates of each prompt's acceptance rate, cost and gradient norms, from its earlier groups and its features."""
