"""From rows to prompts, in the same way for a run and for every check."""
