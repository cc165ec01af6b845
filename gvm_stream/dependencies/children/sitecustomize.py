"""Hides packages that vLLM's child processes must not import. Python runs this module first in these processes (see
`dependencies/unmatched.py`)."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from types import ModuleType

for name in os.environ.get("GVM_STREAM_HIDDEN", "torchvision torchaudio torchcodec").split():
    if name != "torchvision" or not os.environ.get("GVM_STREAM_TORCHVISION"):
        sys.modules.setdefault(name, None)  # type: ignore[arg-type]
    elif sys.modules.get(name) is None:
        sys.modules.pop(name, None)
        # Only this module needs the compiled operators in order to be imported.
        sys.modules["torchvision._meta_registrations"] = ModuleType("torchvision._meta_registrations")

if __name__ == "sitecustomize":  # this module stands before that of the user or the system, which must run, too
    spec = PathFinder.find_spec(__name__, [path for path in sys.path if path != os.path.dirname(__file__)])
    if spec and spec.loader:
        spec.loader.exec_module(module_from_spec(spec))
