"""The fork server: one process imports torch and transformers, and the processes of a run begin as copies of it."""
