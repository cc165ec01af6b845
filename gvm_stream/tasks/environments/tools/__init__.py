"""Tools: the user's functions, the model's calls of them, and their results."""
