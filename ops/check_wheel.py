"""Installs the wheel outside the checkout, with the `EXTRAS` and without vLLM, and tests it there.

    python ops/check_wheel.py UV KIND [ARGUMENTS OF PYTEST]          # make test-oldest ...

| kind | Python | releases | tests |
|---|---|---|---|
| newest-python | conda-forge's newest that has a torch | the newest | runs with each kind of layer, and all families |
| oldest | this one | exactly the lower bounds of pyproject.toml, without `images` | the same, without images |
| oldest-images | this one | the lower bounds of `images` | those of images |
| conda | conda-forge's 3.12 | the newest | those runs, and restricted systems |
| pinned | conda-forge's of this version | those of this environment | the same |

The tests are copied without the package, so they can import the wheel only.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = ("run", "lora", "images")
OLDEST = {"oldest": ("run", "lora"), "oldest-images": ("images",)}
"""Extras whose lower bounds are installed together. Images need a later transformers than text."""
CONDA = {"conda": "3.12", "pinned": f"3.{sys.version_info.minor}", "newest-python": None}
"""The kinds with a Python of conda-forge, and its version if that is known beforehand."""
TOOLS = ("hypothesis", "pillow", "pytest", "pytest-timeout", "pytest-trio", "pytest-xdist")
LIVES = ("tests/end_to_end/test_installed_families.py", "tests/dependencies/test_private_names.py")
FAMILIES = (
    *(*LIVES, "tests/end_to_end/test_matrix.py"),
    *("tests/models/test_adapters.py", "tests/models/test_families.py", "tests/tasks/data/test_data_forms.py"),
    *("tests/broker/migrate/test_stored_runs.py", "tests/stream/protocol/test_wire.py"),
)
OF_OTHER_EXTRAS = "environment or agent or tools or qlora or adamw_8bit"
SHORT = f"(train_resume_reload and not ({OF_OTHER_EXTRAS})) or not test_matrix.py"
IMAGES = ("tests/tasks/images/test_rows.py", "tests/tasks/images/test_image_files.py")
SYSTEMS = (*LIVES, "tests/end_to_end/test_installed_systems.py")
TESTS = {
    "conda": SYSTEMS,
    "pinned": (*SYSTEMS, "-n0"),  # beside the other tests of CI
    "oldest": (*FAMILIES, "-k", f"({SHORT}) and not image"),
    "oldest-images": (*FAMILIES, *IMAGES, "-k", f"({SHORT}) and image"),
}
WARNINGS = "filterwarnings=ignore\nerror::DeprecationWarning:gvm_stream\nerror::FutureWarning:gvm_stream"
"""Packages also warn of each other. In other processes than pytest's, tests/support/deprecations finds ours."""
SHOWN = ("torch", "transformers", "peft", "datasets", "numpy", "openai", "trl", "verl", "vllm")
SHOW = (
    f"import sys, gvm_stream.dependencies.installed as i; print('Python', sys.version.split()[0], i.versions({SHOWN}))"
)
VARIABLES = {key: value for key, value in os.environ.items() if not key.startswith("PYTHON")}


def lower_bounds(extras: tuple[str, ...]) -> list[str]:
    """Return a pin for the highest lower bound of each package that pyproject.toml names for the extras."""
    named = [one for extra in extras for one in PROJECT["optional-dependencies"][extra]]
    named += PROJECT["dependencies"] if "run" in extras else []
    bounds = [re.findall(r"^([\w-]+)>=([\d.]+)", one)[0] for one in named if not one.startswith("gvm-stream")]
    bounds.sort(key=lambda bound: [int(number) for number in bound[1].split(".")])
    return [f"{name}=={release}" for name, release in dict(bounds).items()]


def conda_python(version: str, prefix: Path) -> Path:
    create = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix, "--channel=conda-forge"]
    subprocess.run([*create, f"python={version}"], check=True)
    return prefix / "bin" / "python"


def newest_python(uv: str) -> str:
    """Return the newest version of Python that conda-forge has and for which there is a wheel of torch."""
    search = ["micromamba", "search", "--json", "--channel=conda-forge", "python"]
    packages = json.loads(subprocess.run(search, check=True, capture_output=True).stdout)["result"]["pkgs"]
    minors = {int(found[1]) for one in packages if (found := re.fullmatch(r"3\.(\d+)\.\d+", one["version"]))}
    resolve = [uv, "pip", "compile", "-", "--only-binary=torch", "--no-deps", "--python", sys.executable]
    for minor in sorted(minors, reverse=True):
        if not subprocess.run(
            [*resolve, f"--python-version=3.{minor}"], input=b"torch", capture_output=True
        ).returncode:
            return f"3.{minor}"
    raise SystemExit("no Python of conda-forge has a wheel of torch")


def link_installed(wanted: list[str], packages: Path) -> None:
    """Put the wanted packages of this environment and all that they require into the folder `packages`, with their
    bytecode. What is there already stays, and its own requirements count."""
    from packaging.requirements import Requirement  # the other kinds need the standard library only

    waiting, seen = [Requirement(text) for text in wanted], set()
    while waiting:
        if (one := waiting.pop()) in seen:
            continue
        seen.add(one)
        there = next(iter(metadata.distributions(name=one.name, path=[str(packages)])), None)
        found = there or metadata.distribution(one.name)
        for needed in map(Requirement, found.requires or ()):
            if not needed.marker or any(needed.marker.evaluate({"extra": extra}) for extra in ("", *one.extras)):
                waiting.append(needed)
        for file in () if there else found.files:
            for name in (file, cache_from_source(file)) if file.suffix == ".py" else (file,):
                source, target = Path(found.locate_file(name)), packages / name
                if ".." not in file.parts and source.exists() and not target.exists():
                    target.parent.mkdir(parents=True, exist_ok=True)
                    try:
                        target.hardlink_to(source)
                    except OSError:  # another file system
                        shutil.copy2(source, target)


def build_wheel(uv: str, python: Path, folder: Path) -> Path:
    """Return the wheel. Beside it, `source` has what it is built from, `work` the tests, and `venv` nothing yet."""
    copied = {"source": ("gvm_stream", "examples", "ops"), "work": ("tests", "examples", "ops", "benchmarks", "docs")}
    for place, parts in copied.items():
        for part in parts:
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / part, folder / place / part, symlinks=True, ignore=ignore)
        for file in ("pyproject.toml", "README.md", "Makefile", "constraints-gpu.txt"):
            shutil.copy(ROOT / file, folder / place)
    subprocess.run([uv, "build", "--quiet", "--wheel", "--python", python, "-o", folder, folder / "source"], check=True)
    subprocess.run([uv, "venv", "--quiet", "--python", python, folder / "venv"], cwd=folder, check=True)
    (wheel,) = folder.glob("*.whl")
    return wheel


def main(uv: str, kind: str, *arguments: str) -> int:
    uv = str(Path(uv).absolute())
    if kind in CONDA and not shutil.which("micromamba"):
        raise SystemExit(f"make test-{kind} needs micromamba on the PATH")
    with TemporaryDirectory(prefix="gvm-stream-wheel-") as name:
        folder, python = Path(name), Path(sys.executable)
        folder.chmod(0o755)  # some tests run as another user
        if kind in CONDA:
            python = conda_python(CONDA[kind] or newest_python(uv), folder / "conda")
        wheel, python, work = build_wheel(uv, python, folder), folder / "venv" / "bin" / "python", folder / "work"
        extras = OLDEST[kind] if kind == "oldest" else EXTRAS
        install = [uv, "pip", "install", "--quiet", "--python", python]
        if kind == "pinned":
            subprocess.run([*install, "--no-deps", "--compile-bytecode", wheel], cwd=folder, check=True)
            (packages,) = folder.glob("venv/lib/python*/site-packages")
            link_installed([f"gvm-stream[{','.join(extras)}]", *TOOLS], packages)
        else:
            bounds = lower_bounds(OLDEST[kind]) if kind in OLDEST else ()
            subprocess.run([*install, f"{wheel}[{','.join(extras)}]", *TOOLS, *bounds], cwd=folder, check=True)
        subprocess.run([python, "-c", SHOW], cwd=work, env=VARIABLES, check=True)
        pytest = [python, "-m", "pytest", "--quiet", "-n2", "--dist=worksteal", "-m", "not vllm and not matrix"]
        tests = arguments or TESTS.get(kind, (*FAMILIES, "-k", SHORT))
        return subprocess.run([*pytest, "-o", WARNINGS, *tests], cwd=work, env=VARIABLES, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
