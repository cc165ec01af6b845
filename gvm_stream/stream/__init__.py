"""What the processes of a run share: the protocol, weights, metrics, the report, and estimates of memory and disk."""
