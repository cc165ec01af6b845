"""The costs of a run in seconds, as it measures them."""
