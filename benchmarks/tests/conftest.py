"""Sets up the environment of tests/, also when only this folder is run."""

import tests.conftest  # noqa: F401
