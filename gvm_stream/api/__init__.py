"""A run from Python: `gvm_stream.train` turns its arguments into keys and files, and hands them to `runner/`."""
