"""Judges programs with the verifier `code`."""

import json
import os

import pytest

from gvm_stream.config import CodeSection
from gvm_stream.verify.code import verify_code
from gvm_stream.verify.code.confinement import confinement, under_landlock
from gvm_stream.verify.code.jail_process import SandboxError
from gvm_stream.verify.verdict import VerdictScored
from tests.support.verifier_pool import descendants

# A busy machine may need long for one second of work.
LIMITS = CodeSection(cpu_s=1.0, wall_s=60.0, memory_mib=256, output_kib=64)
PATIENT = CodeSection(wall_s=60.0)


def cases(*pairs):
    return json.dumps({"tests": [{"stdin": str(given), "stdout": str(expected)} for given, expected in pairs]})


DOUBLE = cases(("3\n", "6\n"), ("-1\n", "-2\n"))


def failure(program, gold=DOUBLE, limits=LIMITS):
    """Why a program is wrong; empty if it is right. Whatever it does, no process of it is left."""
    before = descendants(os.getpid())
    verdict = verify_code(gold, program, limits)
    assert descendants(os.getpid()) == before
    assert isinstance(verdict, VerdictScored), verdict
    assert verdict.reward in (0.0, 1.0)
    assert verdict.extracted == program[:500]
    return "" if verdict.reward else verdict.rule


def confine_by(method, monkeypatch):
    """Make the sandbox use namespaces or Landlock. Skip the test if this kernel cannot."""
    try:
        found = under_landlock() if method == "Landlock" else confinement()
    except SandboxError as error:
        pytest.skip(f"this kernel has no Landlock: {error}")
    if found.method != method:
        pytest.skip("this kernel lets this user make no namespaces")
    monkeypatch.setattr("gvm_stream.verify.code.sandbox.confinement", lambda: found)
