"""When and why a run ends."""
