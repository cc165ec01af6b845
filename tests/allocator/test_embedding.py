"""Programs that embed the allocator: the examples, and every use of the library in docs/extending.md."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from importlib.metadata import entry_points
from typing import get_args

import numpy as np
import pytest

from gvm_stream.__main__ import main
from gvm_stream.allocator import OnlineAllocator
from gvm_stream.allocator.budget import AnyBudget
from gvm_stream.allocator.objectives import Objective
from gvm_stream.allocator.policies import POLICIES
from tests.support import ROOT

DOCS = (ROOT / "docs" / "policies.md").read_text()
EXTENDING = (ROOT / "docs" / "extending.md").read_text()


@pytest.mark.parametrize("name", ["asyncio", "trio"])
def test_a_host_learns(name: str) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", f"examples/embed_{name}.py"],
        cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    before, after = (float(number) for number in re.findall(r"\d\.\d{3}", done.stdout)[:2])
    assert before < 0.2
    assert after > 0.6
    for fate in ("failed", "zero_signal", "trained"):
        assert re.search(rf"[1-9]\d* {fate}", done.stdout)
    assert "pending" not in done.stdout
    assert re.search(r"gain over uniform: .* 95 % interval", done.stdout)
    assert "Explanation(prompt='prompt-0'" in done.stdout


def test_the_loop_of_the_manual_runs() -> None:
    text = EXTENDING.partition("## Your own loop")[2]
    names: dict[str, object] = {}
    exec(re.findall(r"```python\n(.*?)```", text, re.DOTALL)[0], names)
    sizes = names["allocator"].sizes(["prompt-39", "prompt-20"])
    assert sizes[0] < sizes[1]


def test_the_library_needs_numpy_msgspec_and_anyio_only() -> None:
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert sorted(re.split(r"\W", text)[0] for text in wanted) == ["anyio", "msgspec", "numpy"]
    code = """
import sys
known = {name.partition(".")[0] for name in sys.modules}
import gvm_stream.allocator
print(*sorted({name.partition(".")[0] for name in sys.modules} - known - set(sys.stdlib_module_names)))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert set(done.stdout.split()) <= {
        "anyio",
        "gvm_stream",
        "msgspec",
        "numpy",
        "sniffio",
        "typing_extensions",
    }  # the last two are taken if they are there


def test_without_the_packages_that_the_commands_need_they_say_how_to_install_them(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        "gvm_stream.dependencies.installed.find_spec", lambda name: None if name in ("torch", "zmq") else name
    )
    assert main() == 2
    assert capsys.readouterr().err == (
        "gvm-stream: torch, zmq not installed. The allocator library works without, the commands need more packages: "
        "pip install -e '.[run]' in the checkout of gvm-stream\n"
    )


def test_the_python_of_the_documentation_runs(capsys: pytest.CaptureFixture[str]) -> None:
    blocks = re.findall(r"```python\n(.*?)```", EXTENDING.partition("### An asynchronous loop")[2], re.DOTALL)
    names: dict[str, object] = {}
    for block in blocks:
        exec(compile(block, "docs/extending.md", "exec"), names)
    assert capsys.readouterr().out.splitlines()[-1].startswith("29 ")
    assert len([line for line in blocks[0].splitlines() if line and "import " not in line]) <= 10
    allocator, restored = names["allocator"], names["restored"]
    assert isinstance(allocator, OnlineAllocator)
    assert isinstance(restored, OnlineAllocator)
    assert allocator.committed_steps == restored.committed_steps == 30
    assert allocator.ledger.conserved()
    advantages, weights = names["advantages"], names["weights"]
    assert isinstance(advantages, np.ndarray)
    assert isinstance(weights, np.ndarray)
    assert advantages.shape == (40, 4)
    assert 0.5 < weights.mean() < 1.5  # the adaptive rule weights prompts by their pass rates


def test_the_documentation_lists_every_policy_with_its_designs() -> None:
    table = DOCS.partition("## List of policies")[2].partition("\n## ")[0]
    rows = {name: row for row in table.splitlines() if (name := row.partition("| `")[2].partition("`")[0]) in POLICIES}
    assert rows.keys() == POLICIES.keys()
    for name, policy in POLICIES.items():
        cells = [cell.strip() for cell in rows[name].strip("|").split("|")]
        assert cells[3] == ", ".join(policy.designs), name
        paper = re.search(r"\d{4}\.\d{5}", cells[1])
        if paper:
            assert paper[0] in f"{policy.__doc__} {sys.modules[policy.__module__].__doc__}", name


def test_the_documentation_lists_every_budget_and_objective() -> None:
    for kind in (*get_args(AnyBudget), *get_args(Objective)):
        assert f"| `{kind.__name__}(" in DOCS


def test_vllm_starts_without_a_word_where_only_the_allocator_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    (plugin,) = entry_points(group="vllm.general_plugins", name="gvm_stream")
    monkeypatch.setattr("gvm_stream.dependencies.installed.find_spec", lambda name: None if name == "trio" else name)
    monkeypatch.setitem(sys.modules, "gvm_stream.stream.weights.vllm_transfer", None)  # importing it would be an error
    plugin.load()()
    monkeypatch.setattr("gvm_stream.dependencies.installed.find_spec", lambda name: name)
    with pytest.raises(ImportError):
        plugin.load()()
