"""A full run for every pair of settings: `rows.py` has the table, `full_run.py` what each row goes through."""
