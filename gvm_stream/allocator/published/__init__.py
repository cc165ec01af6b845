"""Every policy but `adaptive`: the published ones, our earlier ones, and the planner that applies them."""
