"""Images as inputs of a model: their ids among the tokens, their decoding, the processor and the vision encoder."""
