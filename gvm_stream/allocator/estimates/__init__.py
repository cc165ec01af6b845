"""Estimates of each prompt's pass rate, cost and gradient norms, from its earlier groups and its features."""
