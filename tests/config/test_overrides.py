"""Overrides as values of Python and as texts of the command line."""

from pathlib import Path

import numpy as np
import pytest

from gvm_stream.config.file import load_config
from gvm_stream.config.overrides import Overrides
from gvm_stream.errors import ConfigError
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic.toml"


def test_a_dict_gives_the_same_configuration_as_the_command_line():
    values = {"run.steps": np.int64(7), "run.dir": Path("12"), "learner.betas": (0.5, 0.6)}
    texts = ["--run.steps=7", 'run.dir="12"', "learner.betas=[0.5, 0.6]"]
    assert load_config(str(EXAMPLE), values) == load_config(EXAMPLE, texts)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"run.steps": "7"}, 'run.steps = "7" in the overrides for .*arithmetic.toml'),
        ({"steps": 7}, "'steps' must look like section.key"),
        ({"run.steps": None}, "run.steps = None"),
        ({"run.steps": len}, "run.steps = .*: expected a text"),
    ],
)
def test_a_wrong_entry_of_a_dict_is_named(values, words):
    with pytest.raises(ConfigError, match=words):
        load_config(EXAMPLE, values)


def test_the_last_override_wins_and_applying_changes_none():
    overrides = Overrides.of(["a.b.c=1", "a.b={c=2, d=2}", "a.b.c=3"])
    assert overrides.apply({}) == {"a": {"b": {"c": 3, "d": 2}}}
    assert overrides.values["a.b"] == {"c": 2, "d": 2}
