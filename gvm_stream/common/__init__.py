"""Helpers that every other folder may use: processes, forks, files, secrets and the import of users' code."""
