"""Agents that talk to the model through a client for OpenAI's chat API."""
