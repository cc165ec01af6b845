"""Backward compatibility with the programs and stored runs of released versions. The package itself uses only
`replay.py`."""
