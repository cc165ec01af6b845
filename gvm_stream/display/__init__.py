"""What people see of a run: progress and live views in the terminal, and the HTML report."""
