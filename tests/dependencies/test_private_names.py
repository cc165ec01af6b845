"""The private names of other packages: they are still there, and gvm-stream uses none that is not listed."""

import ast
import inspect
import re
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

import gvm_stream
from gvm_stream.dependencies import private_names
from gvm_stream.dependencies.private_names import IN_PLACE, NAMES, find, require_overridden

PACKAGE = Path(gvm_stream.__path__[0])
DOCUMENTED = {"_replace", "_asdict", "_exit"}
"""Of named tuples and `os`."""
NO_NAMES = {"_pp", "_split", "_sets.", "_options", "_revision", "_sum", "_count", "_total", "_user_file_"}
NO_NAMES |= {"_steps", "_strategy", "_with_warmup", "_bucket"}
NO_NAMES |= {"_objects", "_value_of"}
"""Parts of keys and metrics, and our own variables in the code of saved functions."""
LISTED = [(owner, name) for owners in IN_PLACE.values() for owner, names in owners.items() for name in names]


def skip_without(path):
    package = re.split("[.:]", path)[0]
    if package != "atexit" and not (spec := PathFinder.find_spec(package)):
        pytest.skip(f"{package} is not installed")
    return None if package == "atexit" else spec


@pytest.mark.parametrize("path", NAMES.values())
def test_a_private_name_is_still_there(path):
    skip_without(path)
    assert find(path) is not None


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("owner", "name"), LISTED)
def test_a_name_that_is_used_in_place_is_still_there(owner, name):
    spec = skip_without(owner)
    if owner == "torchvision:":  # it cannot be imported beside a torch for CPUs
        assert PathFinder.find_spec(name, spec.submodule_search_locations), f"{owner}{name} is gone"
    elif not hasattr(found := find(owner), name):
        assert f"self.{name} " in inspect.getsource(found).replace(":", " "), f"{owner}.{name} is gone"


def private_in(tree):
    """Yield the names that a file reads, imports, has as a text or defines, each with whether it defines it."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            own = isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
            yield node.attr, own
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name, True
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, True
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            yield from ((part, False) for name in names for part in name.split("."))
        elif isinstance(node, ast.Constant) and re.fullmatch(r"([\w.]+\.)?_[a-zA-Z]\w*", str(node.value)):
            yield str(node.value).rpartition(".")[2], False


def unlisted(sources):
    found = {file: set(private_in(ast.parse(text))) for file, text in sources.items()}
    ours = {name for file, names in found.items() for name, defined in names if defined and file not in IN_PLACE}
    wrong = []
    for file, names in found.items():
        allowed = {name for listed in IN_PLACE.get(file, {}).values() for name in listed} | DOCUMENTED | NO_NAMES
        allowed |= ours | {name for name, defined in names if defined}
        wrong += [f"{file}: {name}" for name, _ in names if re.match(r"_[a-zA-Z]", name) and name not in allowed]
    return sorted(wrong)


def test_no_module_uses_a_private_name_that_is_not_listed():
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    sources = {file: text for file, text in sources.items() if not file.startswith("dependencies/private")}
    assert unlisted(sources) == []


@pytest.mark.parametrize(
    "line", ["model._is_stateful", "getattr(model, '_is_stateful', 0)", "from torch._C import Store", "layer._func = f"]
)
def test_a_private_name_is_found(line):
    assert len(unlisted({"file.py": line})) == 1


def test_a_name_that_is_gone_is_reported_with_the_release_of_its_package():
    with pytest.raises(ImportError, match=r"^torch \d\S+ has no torch.utils._pytree.gone, which gvm-stream needs"):
        find("torch.utils._pytree:gone")


def test_a_subclass_whose_method_would_never_be_called_is_refused():
    base = type("ReplayBuffer", (), {"_materialize_batch": print})
    require_overridden(type("Own", (base,), {"_materialize_batch": print}))
    with pytest.raises(ImportError, match=r"has no verl\.\S+\.ReplayBuffer\._clear_groups"):
        require_overridden(type("Own", (base,), {"_clear_groups": print}))


def test_bfloat16_is_emulated_if_torch_does_not_tell_whether_it_must(monkeypatch):
    monkeypatch.setitem(NAMES, "native bfloat16", "torch:ops.mkldnn._gone")
    assert not private_names.has_native_bfloat16()
