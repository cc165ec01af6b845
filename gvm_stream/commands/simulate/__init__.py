"""`gvm-stream simulate`: estimate what a policy would save, in a world with known rates and gradient norms."""
