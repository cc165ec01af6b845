"""Tries the integration with verl's own classes, without a GPU: python ops/check_verl.py [VERSION ...]

verl wants other releases of transformers and torch than vLLM. It is therefore installed without its requirements in an
environment of its own, which takes what it lacks from this one.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import venv
from importlib import metadata
from pathlib import Path
from sysconfig import get_path

ROOT = Path(__file__).parents[1]
VERSIONS = ("0.9.1", "0.10.0")
NEEDED = ("tensordict>=0.8,<=0.10,!=0.9.0", "ray>=2.41", "TransferQueue", "torchdata", "codetiming", "hydra-core",
          "dill", "cachetools", "pylatexenc")  # fmt: skip
AGENT = "from ray.dashboard import agent, utils; utils.get_all_modules(utils.DashboardAgentModule)"
"""Ray gives its agent 15 s to start, too few on a busy machine if these imports have no bytecode yet."""


def main(*versions: str) -> int:
    with tempfile.TemporaryDirectory() as folder:
        venv.create(folder)
        python = Path(folder, "bin", "python")
        packages = next(Path(folder).glob("lib/python*/site-packages"))
        (packages / "base.pth").write_text(get_path("purelib"))
        install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile"]
        subprocess.run(
            [*install, f"torch=={metadata.version('torch')}", *NEEDED], check=True, stderr=subprocess.DEVNULL
        )
        subprocess.run([python, "-c", AGENT], check=False)
        tests = [
            python,
            "-m",
            "pytest",
            "--quiet",
            "-p",
            "no:cacheprovider",
            "-W",
            "ignore",
            "tests/integrations/test_verl.py",
            "tests/dependencies/test_private_names.py",
            "-k",
            "verl",
        ]
        failed = []
        for version in versions or VERSIONS:
            subprocess.run([*install, "--no-deps", f"verl=={version}"], check=True)
            print(f"verl {version}", flush=True)
            if subprocess.run(tests, cwd=ROOT, check=False).returncode:
                failed.append(version)
    if failed:
        print(f"The tests have failed with verl {' and '.join(failed)}.")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
