"""What keeps the programs and stored runs of released versions working. The package itself uses only `replay.py`."""
