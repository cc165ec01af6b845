"""Whole runs in virtual time, from a seed: the real broker, run state, allocator, batch plan and keeper of the best
model, among scripted producers and a learner without a model. `world.simulate` is the entry point."""
