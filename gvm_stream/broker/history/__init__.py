"""What a run remembers of its batches, rewards and verdicts, for its report and its warnings."""
