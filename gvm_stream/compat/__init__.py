"""What keeps programs working that were written against a released version. Nothing else in the package uses it."""
