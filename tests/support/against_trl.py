"""The quick part of `make against-trl`. It runs in a process of its own, since TRL changes warnings and seeds."""

import gc

import pytest

from gvm_stream.api import model_objects, trl_config, trl_notes
from gvm_stream.tasks.data import judged_groups
from tests.support.effort import effort
from tests.support.trl_comparison.compare import compare
from tests.support.trl_comparison.environments import EnvironmentScript
from tests.support.trl_comparison.objects import save_models
from tests.support.trl_comparison.scripts import Script

gc.freeze()  # the trainer asks for many collections
pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    save_models(folder := tmp_path_factory.mktemp("models"))
    return folder


@pytest.mark.parametrize("seed", [*range(effort(1, 6)), 193, 472, 742])
def test_a_generated_script_differs_only_as_the_call_says(models, seed):
    found = compare(Script(seed), models)
    assert (found.refused, found.silent) == ("", {})


@pytest.mark.parametrize(
    "traits",
    [
        ("blocks", "evaluation", "eval sets", "tool result"),
        ("response", "columns", "tiny", "special in text"),
        ("yarn", "trained adapter", "beta", "only kwargs"),
        ("two classes", "text", "no BOS", "answer", "repeated prompts"),
        ("loaded in 4 bits", "new adapter", "answer", "strings"),
        ("named in 4 bits", "parts", "answer", "gaps"),
    ],
    ids=", ".join,
)
def test_a_script_trains_exactly_as_in_trl(models, traits):
    script = Script(0, traits)
    assert script.traits >= {*traits}
    found = compare(script, models)
    assert (found.refused, found.silent, found.said) == ("", {}, {})
    assert {"rewards", "gradient"} <= {*found.equal}


@pytest.mark.parametrize(
    ("traits", "said"),
    [
        (("several", "tools", "get_reward", "names environments", "reward_weights", "malformed call"), "whole groups"),
        (("no prompt", "max_tool_calling_iterations", "environments in a helper", "blocks", "evaluation"), ""),
    ],
)
def test_episodes_of_an_environment_factory_are_those_of_trl(models, traits, said):
    found = compare(EnvironmentScript(0, traits), models)
    assert (found.refused, found.silent, found.said.keys() - {said}) == ("", {}, set())
    assert {"prompt tokens", "sampled tokens", "completions of rewards", "rewards", "gradient"} <= {*found.equal}


@pytest.mark.parametrize(
    ("trait", "fault", "quantity"),
    [
        ("blocks", (judged_groups, "always_whole_groups", lambda _: False), "rewards"),
        ("yarn", (model_objects, "model_settings", lambda _: {}), "gradient"),
        ("tiny", (trl_config, "STD_EPSILON", 1e-6), "advantages"),
        ("weight_decay", (trl_notes, "_of_training", lambda *_: {}), "weight decay of embeddings"),
    ],
)
def test_a_planted_fault_is_found(models, monkeypatch, trait, fault, quantity):
    monkeypatch.setattr(*fault)
    assert quantity in compare(Script(0, [trait]), models).silent
