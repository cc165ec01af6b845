"""The examples in the docstrings of public names run, and their `Args:` are those of the signatures."""

import ast
import inspect
import re
from pathlib import Path

import pytest

from gvm_stream import allocator, integrations
from gvm_stream.allocator.policies import POLICIES

ONLY_RETURNED = {
    "ClosedGroup", "CommittedBatch", "Disposition", "Explanation", "Finished", "Gain", "Member", "Outcomes",
    "PromptStats", "Reception", "TellResult", "WorkItem", "BatchStream", "Census", "DeadEngineError", "GroupProgress",
    "TrainingBatch", "WeightedRollout",
}  # fmt: skip
"""Names that users do not call. Their fields are documented one by one."""
PUBLIC = sorted(name for name in allocator.__all__ if getattr(getattr(allocator, name), "__name__", "") == name)
"""Classes and functions, without their aliases."""
CALLED = [name for name in PUBLIC if name not in ONLY_RETURNED]


def documented(docstring):
    section = re.search(r"^Args:\n((?:    .*\n?)+)", docstring or "", re.MULTILINE)
    return re.findall(r"^    \**(\w+): \S", section[1], re.MULTILINE) if section else []


def check_methods(node, public=None):
    for method in node.body:
        if isinstance(method, ast.FunctionDef) and (method.name == "__init__" or not method.name.startswith("_")):
            if method.name == "__init__" and node.name in ONLY_RETURNED:
                continue
            given = [*method.args.args, method.args.vararg, *method.args.kwonlyargs, method.args.kwarg]
            names = [one.arg for one in given if one and one.arg != "self"]
            docstring = ast.get_docstring(node if method.name == "__init__" else method)
            inherited = public and inspect.getdoc(getattr(public, method.name))
            assert documented(docstring or inherited) == names, method.name


@pytest.mark.parametrize("name", CALLED)
def test_the_example_comes_before_the_arguments_and_runs(name, monkeypatch):
    monkeypatch.setattr("gvm_stream.allocator.policies.base.POLICIES", dict(POLICIES))  # an example registers one
    opening = inspect.getdoc(getattr(allocator, name)).partition("\nArgs:")[0]
    (example,) = re.findall(r"```python\n(.*?)```", opening, re.DOTALL)
    exec(example, {"__name__": __name__})


@pytest.mark.parametrize("name", CALLED)
def test_args_are_those_of_the_call(name):
    public = getattr(allocator, name)
    names = public.__struct_fields__ if hasattr(public, "__struct_fields__") else inspect.signature(public).parameters
    assert documented(inspect.getdoc(public)) == list(names)


@pytest.mark.parametrize("name", [name for name in PUBLIC if inspect.isclass(getattr(allocator, name))])
def test_args_of_methods_match_their_signatures(name):
    public = getattr(allocator, name)
    check_methods(ast.parse(inspect.getsource(public)).body[0], public)


@pytest.mark.parametrize(
    ("file", "name"), [("trl.py", "GRPOTrainer"), ("trl_async.py", "AsyncGRPOTrainer"), ("verl.py", "Manager")]
)
def test_args_of_integrations_match_their_signatures(file, name):
    module = ast.parse(Path(integrations.__file__).with_name(file).read_text())
    check_methods(next(node for node in module.body if isinstance(node, ast.ClassDef) and node.name == name))
