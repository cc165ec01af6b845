"""Checks of a configuration before a run. Unlike `config/validation.py`, they may read models and import user code."""
