"""Recipes compared over hundreds of batches, on tasks that are cheap enough for two cores."""
