"""Errors of rewards, agents and tools: which are a response's failure, and which are an outage to wait for."""
