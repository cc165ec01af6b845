"""The messages between the processes of a run, and the sockets and keys with which they are sent."""
