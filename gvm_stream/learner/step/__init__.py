"""From a batch to the gradient of each optimiser step."""
