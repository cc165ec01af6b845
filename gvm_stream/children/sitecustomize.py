"""Hides packages that vLLM's child processes must not import. Python runs this module first in these processes (see
`unmatched.py`)."""

import os
import sys
from types import ModuleType

for name in ("torchaudio", "torchcodec"):
    sys.modules[name] = None  # type: ignore[assignment]
if not os.environ.get("GVM_STREAM_TORCHVISION"):
    sys.modules["torchvision"] = None  # type: ignore[assignment]
elif sys.modules.get("torchvision") is None:
    sys.modules.pop("torchvision", None)
    # Only this module needs the compiled operators in order to be imported.
    sys.modules["torchvision._meta_registrations"] = ModuleType("torchvision._meta_registrations")
