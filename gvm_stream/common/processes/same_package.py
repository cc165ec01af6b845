"""`python same_package.py -m MODULE ARGUMENTS` runs a module of the gvm_stream that this file belongs to, whichever
the import path has."""

import os
import runpy
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec

if __name__ == "__main__":
    root = os.path.abspath(os.path.join(os.path.dirname(__file__), "..", "..", ".."))
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd()  # as with -m
    if not find_spec("gvm_stream"):
        sys.path.append(root)  # for the children of multiprocessing
    spec = PathFinder.find_spec("gvm_stream", [root])
    assert spec is not None
    assert spec.loader is not None
    sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    del sys.argv[:2], sys.orig_argv[1]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
