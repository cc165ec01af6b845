"""A run from Python: `gvm_stream.train`. It is `gvm-stream init` followed by `gvm-stream run`."""
