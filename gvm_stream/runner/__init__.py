"""Sets up, checks, supervises and exports a run. The commands and `gvm_stream.train` both call this library."""
