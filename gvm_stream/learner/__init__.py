"""The learner's process: it trains on ready batches, saves checkpoints and publishes weights."""
