"""`gvm-stream compare`: what several runs needed for the same held-out accuracy, from their report.json alone."""
