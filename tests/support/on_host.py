"""`python -m tests.support.on_host NAMESPACE MODULE ...` runs a module on a host of `namespaces.py`, also in a fork."""

import ctypes
import runpy
import sys

with open(f"/run/netns/{sys.argv.pop(1)}") as namespace:
    assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
runpy.run_module(sys.argv.pop(1), run_name="__main__")
