"""The learning rate: its schedule, and the peak that is measured from the KL of updates."""
