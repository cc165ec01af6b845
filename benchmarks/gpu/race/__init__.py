"""The race against TRL on one GPU, and the limits of that GPU."""
