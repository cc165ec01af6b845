"""Runs the commands of the Dockerfile and of SkyPilot's set-up, in order, without Docker and without a GPU.

    python ops/check_images.py [--download-kernels]          # as root; make test-images

In place of the base image there is a new minimal Debian in a temporary folder, with conda-forge's Python of the same
version. FlashInfer's kernels come from an index of its own, so without `--download-kernels` its command only says what
it would install. Afterwards, the entry point trains the arithmetic example as the image's user.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

ROOT = Path(__file__).parents[1]
OF_THE_HOST = ("etc/resolv.conf", "etc/hosts", "etc/ssl/certs/ca-certificates.crt")
"""Files with which the registries are reached."""
CERTIFICATES = ("SSL_CERT_FILE", "PIP_CERT", "REQUESTS_CA_BUNDLE")
EXAMPLE = "run --example arithmetic --plain --run.steps=5 --run.dir=/runs/example --metrics.port=0"
PORT = "--stream.address=tcp://127.0.0.1:25710"
"""Another than that of a run on this host."""


class Image:
    def __init__(self, root: Path, python: str, *, download_kernels: bool) -> None:
        self.root, self.folder, self.user, self._download_kernels = root, "/", "root", download_kernels
        subprocess.run(["debootstrap", "--variant=minbase", "stable", root], check=True, stdout=subprocess.DEVNULL)
        prefix = ["--prefix", root / "opt/python", "--relocate-prefix", "/opt/python"]
        packages = ["--channel=conda-forge", f"python={python}", "pip"]
        subprocess.run(["micromamba", "create", "--quiet", "--yes", *prefix, *packages], check=True)
        for name in OF_THE_HOST:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(f"/{name}", root / name)

    def run(self, script: str) -> None:
        """Run a script as the current user, in namespaces of mounts and processes that end with it."""
        print(f"== {self.user}: {script}", flush=True)
        if not self._download_kernels:
            script = script.replace("download-kernels", "download-kernels --dry-run")
        home = "/root" if self.user == "root" else f"/home/{self.user}"
        variables = {"HOME": home, "PATH": "/opt/python/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8"}
        variables |= dict.fromkeys(CERTIFICATES, f"/{OF_THE_HOST[-1]}")
        variables |= {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
        inside = ["chroot", f"--userspec={self.user}:{self.user}", ".", "bash", "-c", f"cd {self.folder}\n{script}"]
        mounts = "mount -t proc proc proc && mount --rbind /dev dev && mount --rbind /sys sys"
        command = ["unshare", "--mount", "--pid", "--fork", "sh", "-c", f"{mounts} && {shlex.join(inside)}"]
        subprocess.run(command, cwd=self.root, env=variables, check=True)

    def copy(self, *names: str) -> None:
        *sources, target = names
        for source in sources:
            place = self.root / self.folder.lstrip("/") / target
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, place, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(ROOT / source, place)


def build(folder: Path, *, download_kernels: bool) -> Image:
    text = (ROOT / "ops/compose/Dockerfile").read_text().replace("\\\n", "")
    (_, base), *steps = re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)
    image = Image(folder, re.findall(r"python:([\d.]+)", base)[0], download_kernels=download_kernels)
    for instruction, argument in steps:
        if instruction == "RUN":
            image.run(argument)
        elif instruction == "COPY":
            image.copy(*argument.split())
        elif instruction == "WORKDIR":
            image.folder = argument
            (folder / argument.lstrip("/")).mkdir()
        elif instruction == "USER":
            image.user = argument
        else:
            assert instruction in ("EXPOSE", "ENTRYPOINT", "CMD"), instruction
    return image


def main() -> None:
    with TemporaryDirectory(prefix="gvm-stream-image-") as folder:
        image = build(Path(folder, "root"), download_kernels="--download-kernels" in sys.argv)
        image.run(f"gvm-stream {EXAMPLE} {PORT}")
        image.run("cp -r /app ~/sky_workdir && rm -rf ~/sky_workdir/build ~/sky_workdir/*.egg-info")
        image.folder = "~/sky_workdir"
        for _ in range(2):  # a cluster that is launched again is set up again
            image.run(yaml.safe_load((ROOT / "ops/skypilot/run.yaml").read_text())["setup"])
        image.run(f"~/venv/bin/python -m pip --version && ~/venv/bin/gvm-stream {EXAMPLE} {PORT}")
    print("== both set-ups work")


if __name__ == "__main__":
    main()
