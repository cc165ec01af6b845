"""When checkpoints are saved, how they are written, and which are kept."""
