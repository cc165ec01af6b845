"""The learning rate that `train` measures, against the best of three fixed ones."""
