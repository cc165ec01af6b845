"""Turns data sets, images and environments into the prompts and episodes of a run."""
