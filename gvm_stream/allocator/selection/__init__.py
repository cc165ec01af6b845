"""Prompt selection: which prompts a batch samples, and which are retired."""
