"""How the fork server works. `gvm_stream.forks` starts it, and says which processes are forked."""
