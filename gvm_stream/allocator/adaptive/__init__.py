"""The default policy, `adaptive`. `rule.py` has its formulas, and `planner.py` applies them to a batch."""
