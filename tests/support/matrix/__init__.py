"""The life of a run, for every pair of settings: `rows.py` has the table, `life.py` what each row goes through."""
