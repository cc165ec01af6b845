"""Checks the learner's fast paths on its device, and turns off those that fail."""
