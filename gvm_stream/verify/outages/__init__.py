"""Waiting for a reward that has stopped working."""
