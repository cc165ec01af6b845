"""Packages and drivers that are incompatible with the installed torch."""

import ctypes
import subprocess
import sys
from types import SimpleNamespace

import pytest

from gvm_stream.config.file import load_config
from gvm_stream.dependencies.unmatched import UNUSED
from gvm_stream.errors import ConfigError
from gvm_stream.runner.preflight import preflight
from tests.support import ROOT

SHOW = f"import sys; print(*(name for name in {UNUSED} if sys.modules.get(name, 1) is None))"


def install(folder, builds, pinned="2.13.0"):
    for name, build in zip(("torch", *UNUSED), builds.split(), strict=False):
        (folder / name).mkdir()
        (folder / name / "version.py").write_text(f"__version__ = '2.13.0+{build}'")
        (info := folder / f"{name}-2.13.0.dist-info").mkdir()
        needs = f"Requires-Dist: torch (=={pinned})" * (name == "torchvision")
        (info / "METADATA").write_text(f"Name: {name}\nVersion: 2.13.0\n{needs}")


def python(folder, *arguments):
    """Return the words that a Python prints which has only the packages in the folder."""
    variables = {"PYTHONPATH": f"{folder}:{ROOT}"}
    return subprocess.check_output([sys.executable, "-S", *arguments], env=variables, text=True).split()


@pytest.mark.parametrize(
    ("builds", "pinned", "hidden"),
    [
        ("cu130 cu130 cu128 cu132", "2.13.0", ["torchaudio"]),  # Colab
        ("cu130 cu130 cu130 cu132", "2.13.0", []),
        ("cu130 cu130 cpu cu128", "2.11.0", ["torchvision", "torchcodec"]),
        ("cpu cu130 cu130 cu132", "2.13.0", [*UNUSED]),
    ],
)
def test_only_packages_for_another_torch_are_hidden_also_from_children(tmp_path, builds, pinned, hidden):
    install(tmp_path, builds, pinned)
    child = f"import subprocess; subprocess.run([sys.executable, '-Sc', {'import sitecustomize;' + SHOW!r}])"
    hide = "from gvm_stream.dependencies.unmatched import hide_unmatched; hide_unmatched()"
    assert python(tmp_path, "-c", f"{hide}; {SHOW}; {child * bool(hidden)}") == 2 * hidden


def test_they_are_hidden_from_plain_scripts_until_they_are_replaced(tmp_path):
    install(tmp_path, "cpu cu130 cu130 cpu")
    python(tmp_path, ROOT / "ops" / "hide_unmatched.py", tmp_path)
    script = f"import site; site.addsitedir({str(tmp_path)!r}); {SHOW}"
    assert python(tmp_path, "-c", script) == ["torchvision", "torchaudio"]
    (tmp_path / "torchvision-2.13.0.dist-info").rename(tmp_path / "torchvision-2.13.0+cpu.dist-info")
    assert python(tmp_path, "-c", script) == ["torchaudio"]


@pytest.mark.parametrize(("build", "device"), [("cu130", "cuda"), ("cu130", "cpu"), ("cu128", "cuda")])
def test_a_driver_for_an_older_major_version_of_cuda_is_refused(monkeypatch, build, device):
    driver, load = SimpleNamespace(cuDriverGetVersion=lambda to: setattr(to.contents, "value", 12040)), ctypes.CDLL
    monkeypatch.setattr(ctypes, "CDLL", lambda name, *a, **k: driver if name == "libcuda.so.1" else load(name, *a, **k))
    monkeypatch.setattr("gvm_stream.common.gpu_info.build_of", lambda name: build)
    config = load_config(ROOT / "examples" / "arithmetic.toml", [f"learner.device={device}"])
    if (build, device) == ("cu130", "cuda"):
        with pytest.raises(ConfigError, match=r"built for CUDA 13, .* supports CUDA 12\.4; expected driver 580"):
            preflight(config)
    else:
        preflight(config)
