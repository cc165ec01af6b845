"""The tests' own use of the fork server. Without forks they would pass too, only much later."""

import os

import pytest

from tests.support import forks

pytestmark = pytest.mark.stream


@pytest.mark.parametrize("package", ["torch", pytest.param("vllm", marks=pytest.mark.vllm)])
def test_a_program_finds_the_imports_done_and_its_sitecustomize_run(package, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('first')")
    code = "import sys; print(sys.argv[1] in sys.modules)"
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    assert forks.output("-c", code, package, vllm=package == "vllm", PYTHONPATH=path) == "first\nTrue\n"
