"""What all processes need to know about a model: its files, its tokens, its weights, its adapter and its logits."""
