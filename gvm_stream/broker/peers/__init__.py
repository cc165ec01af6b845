"""The producers and the learner as the broker sees them: how they join, what they hold, and when they are dead."""
