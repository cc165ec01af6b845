"""The learner on several ranks."""
