"""Held-out evaluation during a run: its rounds, when they begin, and how large they are."""
