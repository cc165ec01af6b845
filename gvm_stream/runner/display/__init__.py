"""Progress and live views in the terminal, and the HTML report."""
