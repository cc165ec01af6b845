"""History of a run's batches, rewards and verdicts, for its report and its warnings."""
