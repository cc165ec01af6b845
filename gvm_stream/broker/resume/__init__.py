"""Continues a stored run: which settings may change, and how its state is restored."""
