import re

import pytest

from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.config.file import load_config
from gvm_stream.config.rules.allocation import variance_budget
from gvm_stream.config.rules.unused import unused_keys
from gvm_stream.errors import ConfigError
from gvm_stream.methods.whole_groups import group_problem
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "variance_target.toml"


@pytest.mark.parametrize("recipe", ['""', "recommended", "recommended-4", "single", "rloo"])
@pytest.mark.parametrize("selects", [False, True])
def test_rounds_priors_bounds_and_an_unbiased_estimator_follow_from_the_one_key(recipe, selects):
    given = [f"run.recipe={recipe}", "allocation.variance_target=0.05", *["allocation.policy=elimination"] * selects]
    config = load_config(EXAMPLE, given)
    settings, learner = allocator_settings(config.allocation, max_tokens=80, steps=1), config.learner
    does = settings.capabilities
    assert (does.design, does.draws_prompts, settings.learns) == (
        "sequential",
        selects or recipe == "recommended",
        True,
    )
    assert (learner.advantage, learner.advantage_options, learner.aggregate) == ("allocated", {}, "seq_sum")
    assert settings.max_rollouts == 4 * settings.control_rollouts
    assert not list(unused_keys(config))


@pytest.mark.parametrize(
    "given",
    [
        *("run.recipe=grpo", "allocation.policy=dapo", "allocation.budget=variance"),
        *("allocation.max_rollouts=14", "allocation.options.round_size=2", "allocation.rounds_ahead=1"),
        *("learner.aggregate=token_mean", "learner.advantage=grpo", "learner.advantage_options.failed=0.5"),
    ],
)
def test_a_conflicting_key_is_named(given):
    key, value = map(re.escape, given.split("="))
    with pytest.raises(ConfigError, match=rf'{key} = "?{value}"? conflicts with allocation.variance_target = 0.5; exp'):
        load_config(EXAMPLE, [given])


def test_rewards_that_compare_responses_are_refused_only_if_rounds_are_asked_for():
    assert not group_problem(load_config(EXAMPLE), ["judge"])
    assert "allocation.design" in group_problem(load_config(EXAMPLE, ["allocation.design=sequential"]), ["judge"])


def test_the_budget_variance_warns_of_an_aggregate_that_it_does_not_plan_for():
    file, budget = ROOT / "examples" / "arithmetic_groups.toml", "allocation.budget=variance"
    assert "token_mean" in "".join(variance_budget(load_config(file, [budget])))
    assert not list(variance_budget(load_config(file, [budget, "learner.aggregate=seq_sum"])))
