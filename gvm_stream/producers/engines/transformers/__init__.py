"""The engine that runs a model of transformers in the producer's process."""
