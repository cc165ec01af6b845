"""`gvm-stream compare`: makes runs with and without allocation, and compares any runs by their report.json."""
