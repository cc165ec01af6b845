"""Chooses the settings that a user leaves open, for `gvm-stream init` and `train`. `decisions.py` is the start."""
