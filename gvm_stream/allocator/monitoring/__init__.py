"""Measurements of the allocation, for status and reports. Nothing here changes a plan."""
