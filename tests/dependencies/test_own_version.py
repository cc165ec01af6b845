"""The version that pip installs, and the one that a checkout reports."""

import shutil
import subprocess
import sys
from importlib.metadata import version

import pytest
from packaging.version import Version

from gvm_stream.dependencies import own_version
from tests.support import ROOT


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(own_version, "CHECKOUT", tmp_path)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    return tmp_path


def commit(folder):
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    for words in (["init"], ["add", "."], ["commit", "--allow-empty", "--message=a"]):
        subprocess.run([*git, *words], cwd=folder, check=True, capture_output=True)


def built(folder):
    return subprocess.check_output([sys.executable, "-m", "setuptools_scm"], cwd=folder, text=True).strip()


def reported():
    return own_version.own_version.__wrapped__()


def test_each_commit_has_a_higher_version_and_a_checkout_reports_its_newest(folder):
    versions = [Version("0.1.0"), Version(built(folder))]
    for _ in range(2):
        commit(folder)
        assert reported() == built(folder)
        versions.append(Version(reported()))
    assert versions == sorted(set(versions))


def test_a_checkout_tells_of_changes_since_its_commit(folder):
    commit(folder)
    clean = reported()
    (folder / "pyproject.toml").write_text("")
    assert reported() == f"{clean}.dirty"


def test_without_a_repository_or_without_git_the_version_is_the_installed_one(folder, monkeypatch):
    assert reported() == version("gvm-stream")
    commit(folder)
    monkeypatch.setenv("PATH", "")
    assert reported() == version("gvm-stream")
