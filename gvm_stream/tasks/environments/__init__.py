"""Runs the user's agent, tools or environment in a worker process, for rollouts of several turns."""
