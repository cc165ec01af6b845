"""The producers' process: it samples rollouts with an inference engine, and has them scored."""
