"""The module that torchrun is given."""

import subprocess
import sys


def test_the_learner_runs_as_a_module_and_names_a_missing_file():
    done = subprocess.run([sys.executable, "-m", "gvm_stream.learner", "none.toml"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (2, "error: configuration file none.toml does not exist\n")
