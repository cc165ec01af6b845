"""The variance target: each prompt gets a share of it, and is sampled until that share is met."""
