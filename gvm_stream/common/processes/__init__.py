"""Start-up, shutdown, logging and system calls, shared by all processes of a run."""
