"""Reads rows from files and data sets, checks them, and makes prompts of them."""
