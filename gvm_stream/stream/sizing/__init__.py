"""Estimates of a run's memory and disk space."""
