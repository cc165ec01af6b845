"""The HTML page about a run. Its verdicts and charts are made from report.json alone."""
