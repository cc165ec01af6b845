"""The type of `report.json`, and what its figures say about a run."""
