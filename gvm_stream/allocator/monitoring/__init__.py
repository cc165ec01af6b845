"""Measurements of the allocation, for status and reports. The variances of groups also go to `feedback.py`."""
