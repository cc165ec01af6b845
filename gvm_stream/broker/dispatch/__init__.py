"""Work goes out to the producers, their rollouts come in, and batches go to the learner."""
