"""Reads what earlier versions have stored, and turns it into today's form. Only stored data needs this code."""
