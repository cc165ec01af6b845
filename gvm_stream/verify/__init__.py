"""Turns a response into a reward, with built-in verifiers, judges, reward models or the user's functions."""
