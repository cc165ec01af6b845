"""The use of GPUs with long responses: simulated in virtual time, and checked against real processes."""
