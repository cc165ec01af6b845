"""From the wheel, as a user without root and without a home to write to, under kernels that refuse system calls."""

from __future__ import annotations

import json
import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support import ROOT
from tests.support.families import save_family
from tests.support.matrix.rows import END_TOKENS
from tests.support.refusing_kernel import NO_NAMESPACES, OLD_KERNEL, wrapper
from tests.support.stream_processes import free_address
from tests.support.user_process import python

pytestmark = [pytest.mark.installed, pytest.mark.timeout(900)]
KERNELS = {"usual": ("", "ENOSYS"), "old": (OLD_KERNEL, "ENOSYS"), "no namespaces": (NO_NAMESPACES, "EPERM")}


@pytest.fixture(scope="module", autouse=True)
def compiled(tmp_path_factory):
    """The user cannot write bytecode, and each process would compile all that it imports."""
    python(tmp_path_factory.mktemp("first"), "-c", "import gvm_stream.learner.main, gvm_stream.api.train")


@pytest.fixture
def folder():
    with TemporaryDirectory(prefix="gvm-stream-user-") as name:
        os.chmod(name, 0o777)
        Path(name, "home").mkdir(0o555)
        Path(name, "tmp").mkdir()
        Path(name, "tmp").chmod(0o1777)
        yield Path(name)


def as_user(folder, kernel, *arguments, status=0):
    places = {"HOME": str(folder / "home"), "TMPDIR": str(folder / "tmp"), "HF_HUB_OFFLINE": "1"}
    places |= dict.fromkeys(("USER", "LOGNAME"), "")
    places["PYTHONPATH"] = ""  # with a sitecustomize.py there, a run would not try its fork server
    printed = python(folder, *arguments, wrapper=wrapper(*KERNELS[kernel], user=True), status=status, **places)
    assert "Traceback" not in printed
    assert not any((folder / "home").iterdir())
    return printed


def gvm_stream(folder, kernel, *arguments):
    given = [f"--stream.address={free_address()}", "--metrics.port=0"]
    return as_user(folder, kernel, "-m", "gvm_stream", *arguments, *given)


@pytest.mark.parametrize(("kernel", "ranks"), [("usual", 1), ("no namespaces", 2)])
def test_the_example_learns(kernel, ranks, folder):
    given = ["--run.steps=20", f"--learner.ranks={ranks}", "--eval.samples=2"]
    printed = gvm_stream(folder, kernel, "run", "--example=arithmetic", *given)
    assert "is restarted" not in printed
    report = json.loads((folder / "runs" / "arithmetic" / "report.json").read_text())
    assert report["heldout_after"] > report["heldout_before"]
    assert (folder / "runs" / "arithmetic" / "report.html").exists()


@pytest.mark.parametrize("kernel", ["old", "no namespaces"])
def test_programs_are_judged_in_a_run_on_restricted_systems(kernel, folder):
    model = save_family("Llama", folder / "model")
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": END_TOKENS}))
    (model / "model.safetensors").chmod(0o644)
    gold = json.dumps({"tests": [{"stdin": "2", "stdout": "4"}]})
    (folder / "rows.jsonl").write_text(
        "".join(json.dumps({"prompt": f"{n}", "answer": gold}) + "\n" for n in range(64))
    )
    config = {"model": {"path": "model"}, "data": {"train": "rows.jsonl", "max_prompt_tokens": 16}}
    config |= {"verifier": {"kind": "code"}, "sampling": {"max_tokens": 40}, "run": {"steps": 1, "dir": "run"}}
    (folder / "run.json").write_text(json.dumps(config | {"allocation": {"prompts_per_step": 2}}))

    checks = json.loads(gvm_stream(folder, kernel, "doctor", "run.json", "--json").splitlines()[-1])["checks"]
    assert (checks["trial"]["result"], checks["sandbox"]["result"]) == ("ok", "ok")
    assert ("Landlock" in checks["sandbox"]["found"]) == (kernel == "no namespaces")
    gvm_stream(folder, kernel, "run", "run.json")
    assert not any(json.loads((folder / "run" / "report.json").read_text())["without_verdict"].values())

    one = ["verify", "one", "--kind=code", "--gold", gold, "--answer", "print(2 * int(input()))"]
    assert "code: passed" in as_user(folder, kernel, "-m", "gvm_stream", *one)


def test_train_takes_a_data_set_and_parquet(folder):
    script = f"""
import datasets, gvm_stream
rows = datasets.Dataset.from_list([{{"prompt": f"{{a}}+{{b}}=", "answer": a + b}} for a in range(9) for b in range(9)])
rows.to_parquet("rows.parquet")
keys = {{"stream.address": {free_address()!r}, "metrics.port": 0}}
model = {str(ROOT / "examples" / "arithmetic" / "model")!r}
print(gvm_stream.train(model, "rows.parquet", eval_data=rows.select(range(8)), steps=2, config=keys).report["outcome"])
"""
    assert as_user(folder, "no namespaces", "-c", script).endswith("finished\n")


def test_a_model_of_the_hub_names_the_cache_that_cannot_be_written(folder):
    init = ["init", "--model=someone/a-model", f"--data={ROOT / 'examples' / 'arithmetic' / 'heldout.jsonl'}"]
    places = {"HOME": str(folder / "home"), "HF_HUB_OFFLINE": "1"}
    printed = python(folder, "-m", "gvm_stream", *init, wrapper=wrapper("", user=True), status=1, **places)
    assert "HF_HOME" in printed.splitlines()[-1]
