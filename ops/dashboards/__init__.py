"""Grafana dashboards, defined in code. `python -m ops.dashboards` writes them to ops/grafana/."""
