"""Allocation policies on invented prompts, whose true gradients are known."""
