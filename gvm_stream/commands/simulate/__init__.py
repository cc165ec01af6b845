"""`gvm-stream simulate`: estimate what a policy would save, in a simulated world with known acceptance rates and
squared norms."""
