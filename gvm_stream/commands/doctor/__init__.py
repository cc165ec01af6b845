"""`gvm-stream doctor`: checks a machine and a configuration before a run."""
