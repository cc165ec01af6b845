"""Publishes new weights for the producers."""
