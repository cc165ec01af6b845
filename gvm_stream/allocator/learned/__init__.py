"""Estimates that carry over from prompt to prompt, by their features, and from old visits to the current policy."""
