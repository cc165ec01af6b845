"""Which rules are applied when."""

import ast
import inspect
from pathlib import Path

import pytest

from gvm_stream.config.file import parse_config
from gvm_stream.config.rules import table
from gvm_stream.errors import ConfigError
from gvm_stream.runner.preflight import preflight


@pytest.mark.parametrize(
    ("learner", "sentence"),
    [
        ({"average": 0.9, "bema": 0.5}, r"^learner.average = 0.9 and learner.bema = 0.5 are two averages"),
        ({"snr_scaling": 0.5, "measure_every": 0}, r"^learner.snr_scaling = 0.5 needs measurements .*_every = 0 "),
        ({"optimizer_options": {"eps": 0.1}}, r'module:Class; learner.optimizer is "adamw"$'),
    ],
)
def test_keys_that_a_stored_run_may_have_are_loaded_and_refused_before_a_learner_starts(learner, sentence):
    config = parse_config({"model": {"path": "m"}, "data": {"train": "t"}, "learner": learner}, "a.toml")
    with pytest.raises(ConfigError, match=sentence):
        preflight(config, learner_only=True)


def test_every_rule_is_applied():
    unapplied = []
    for path in Path(table.__file__).parent.glob("*.py"):
        text = path.read_text()
        for node in ast.parse(text).body if path.stem != "table" else ():
            if isinstance(node, ast.FunctionDef) and ast.unparse(node.returns) == "Iterator[str]":
                in_table = f"yield from {path.stem}.{node.name}(" in inspect.getsource(table)
                if not (in_table or f"yield from {node.name}(" in text + inspect.getsource(table)):
                    unapplied.append(f"{path.stem}.{node.name}")
    assert unapplied == []
