"""The variance target on real gradients of frozen models."""
