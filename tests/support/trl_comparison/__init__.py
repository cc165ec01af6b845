"""Generated scripts that run with both `train` and TRL's GRPOTrainer, and the comparison of what they compute."""
