"""Code that several test files share. Test files import nothing from each other."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The checkout."""
