"""Model code that all processes share: files, tokens, weights, adapters and logits."""
