"""Less than one visit a prompt: which candidates are sampled, and what that saves."""
