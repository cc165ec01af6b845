"""Hides the packages that do not match torch from every program of this environment, so that transformers imports.

    python ops/hide_unmatched.py [SITE_PACKAGES]

They stay installed, because vLLM needs parts of torchvision for multimodal models
(`gvm_stream.dependencies.unmatched`). A package is hidden only until it or torch is replaced by another version.
"""

from __future__ import annotations

import sys
from importlib.metadata import distribution
from pathlib import Path
from sysconfig import get_path

from gvm_stream.dependencies.unmatched import unmatched_packages


def still_installed(name: str) -> str:
    package = distribution(name)
    folder = str(package.locate_file(f"{name}-{package.version}.dist-info"))
    return f"os.path.exists({folder!a})"


def main(folder: str = get_path("purelib")) -> None:
    lines = (
        f"import os, sys; {still_installed('torch')} and {still_installed(name)} and sys.modules.update({name}=None)\n"
        for name in unmatched_packages()
    )
    Path(folder, "hide_unmatched.pth").write_text("".join(lines))


if __name__ == "__main__":
    main(*sys.argv[1:])
