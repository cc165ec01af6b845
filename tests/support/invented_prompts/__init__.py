"""Invented prompts with known gradients, a run of an allocator on them, and the exact error of its batches."""
