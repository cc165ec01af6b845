"""Checks of keys against each other. Each module runs at the time when what it needs is known."""
