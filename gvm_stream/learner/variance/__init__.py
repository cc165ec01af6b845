"""Measures the variance and the noise of the gradient."""
