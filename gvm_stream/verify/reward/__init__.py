"""From what verifiers and functions return to a reward, its parts, and success."""
