"""What the broker keeps on disk so that a run survives a crash: the journal, snapshots and rollouts."""
