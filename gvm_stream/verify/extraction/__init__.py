"""Finds the answer of a response or of a worked solution, for the verifiers `math`, `gsm8k`, `numeric` and `choice`."""
