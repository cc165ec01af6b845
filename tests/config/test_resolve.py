"""A resumed run has the settings that it would have been started with."""

import json

import pytest

from gvm_stream.config.dotted_keys import nested, values_of
from gvm_stream.config.file import load_config, resolve_config, resolve_joining, written
from gvm_stream.config.recipes import RECIPES
from gvm_stream.config.resolve import BY_LENGTH, with_options
from gvm_stream.errors import ConfigError
from tests.support.effort import effort

CHANGES = [
    {},
    {"allocation.prompts_per_step": 8},
    {"allocation.rollouts_per_prompt": 16},
    {"allocation.rollouts_per_prompt": 100},
    {"allocation.design": "sequential"},
    {"allocation.policy": "uniform"},
    {"allocation.keep": 2},
    {"allocation.variance_target": 0.25},
    {"allocation.options.min_signal_groups": 8},
    {"allocation.options.unbiased": True},
    {"learner.advantage": "rloo"},
    {"learner.advantage_options": {"failed": 0.25}},
    {"learner.loss": "cispo"},
    {"sampling.max_tokens": 100},
    {"sampling.max_tokens": 12},
    {"eval.temperature": 0},
    {"run.epochs": 2},
    {"run.recipe": "grpo"},
]


@pytest.fixture
def file(tmp_path):
    (tmp_path / "run.toml").write_text('model.path = "m"\ndata.train = "d"')
    return tmp_path / "run.toml"


def method_aside(config):
    return {key: value for key, value in with_options(values_of(config)).items() if key not in BY_LENGTH}


def store(resolved, folder, *, recorded=True):
    (folder / "config.json").write_bytes(written(resolved.config))
    if recorded:
        resolved.record(folder)
    return folder / "config.json"


@pytest.mark.parametrize("recorded", [True, False])
@pytest.mark.parametrize(
    "recipe",
    effort(["recommended-5", "recommended-4", "dapo"], ["", *sorted(RECIPES.keys() - {"distill", "recommended"})]),
)
def test_a_change_on_a_resume_gives_what_it_gives_at_the_start(file, recipe, recorded):
    compared, plain = 0, load_config(file, {"run.recipe": recipe})
    for first in CHANGES:
        try:
            stored = store(resolve_config(file, {"run.recipe": recipe} | first), file.parent, recorded=recorded)
        except ConfigError:
            continue
        # Only a record can tell that a key was given with the value that it had anyway.
        for second in CHANGES if recorded or load_config(stored) != plain or not first else ():
            try:
                expected = load_config(file, {"run.recipe": recipe} | first | second)
            except ConfigError:
                continue
            assert method_aside(load_config(stored, second)) == method_aside(expected), (first, second)
            compared += 1
    assert compared > 40


def released(file, keys=None, form="recommended-4"):
    """Return the keys that a release has stored while `recommended` was this form."""
    return values_of(load_config(file, {"run.recipe": form, **(keys or {})})) | {"run.recipe": "recommended"}


@pytest.mark.parametrize("change", [{}, {"sampling.max_tokens": 17}, {"sampling.max_tokens": 900}, {"run.steps": 7}])
@pytest.mark.parametrize("form", [f"recommended-{number}" for number in range(1, 6)])
def test_an_unrelated_key_changes_no_other_key_of_a_stored_run(file, form, change):
    values = released(file, {"sampling.max_tokens": 16, "allocation.rollouts_per_prompt": 4}, form)
    (stored := file.with_name("config.json")).write_text(json.dumps(nested(values)))
    assert values_of(load_config(stored, change | {"run.recipe": "recommended"})) == values | change


@pytest.mark.parametrize("change", [{"allocation.policy": "uniform"}, {"learner.advantage_options.failed": 0.5}])
def test_a_key_of_a_former_form_brings_no_replay_into_a_stored_run(file, change):
    stored = store(resolve_config(file, {"run.recipe": "recommended"}), file.parent)
    assert values_of(load_config(stored, change)) == released(file, change, "recommended-5")


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"learner.lr": 1e-5}, 'twice the optimiser steps of "recommended-4"'),
        ({"allocation.prompts_per_step": 8, "allocation.design": "sequential"}, 'where "recommended-4" made 32'),
    ],
)
def test_a_file_for_the_fourth_form_is_told_what_changes(file, caplog, keys, words):
    load_config(file, {"run.recipe": "recommended"} | keys)
    assert words in caplog.text


def test_a_key_against_the_rule_is_named_beside_an_option_of_the_rule(file):
    with pytest.raises(ConfigError, match='advantage = "grpo" conflicts with'):
        load_config(
            file, {"run.recipe": "recommended", "allocation.options.curriculum": 0, "learner.advantage": "grpo"}
        )


def test_the_plain_name_resumes_a_numbered_form_without_a_warning(file, caplog):
    keys = {"run.recipe": "recommended-3", "allocation.rollouts_per_prompt": 8}
    stored = store(resolve_config(file, keys), file.parent)
    assert load_config(stored, {"run.recipe": "recommended"}) == load_config(stored)
    assert not caplog.messages


def test_a_file_that_continues_a_run_means_the_form_of_that_run(file):
    file.write_text(f'{file.read_text()}\nrun = {{recipe = "recommended", dir = "{file.parent}"}}')
    assert resolve_joining(file).config.allocation.policy == "adaptive"
    file.with_name("config.json").write_text(json.dumps(nested(released(file))))
    assert resolve_joining(file).config.learner.advantage == "posterior"
    file.with_name("config.json").write_text(json.dumps(nested(released(file, form="recommended-2"))))
    assert resolve_joining(file).config.learner.advantage_options == {"failed": 0.0}


@pytest.mark.parametrize(
    ("keys", "told"),
    [({}, True), ({"run.recipe": "recommended-4"}, False), ({"allocation.rollouts_per_prompt": 4}, False)],
)
def test_a_file_with_only_the_number_of_prompts_is_told_of_its_batch(file, caplog, keys, told):
    load_config(file, {"run.recipe": "recommended", "allocation.prompts_per_step": 64} | keys)
    assert ("of 128 rollouts" in caplog.text and "made 256" in caplog.text) == told


def test_a_run_of_an_earlier_release_gains_no_option_and_no_greedy_evaluation(file):
    stored = released(file) | {
        "allocation.options": {"focus": 2.0, "choose_size": True},
        "allocation.rollouts_per_prompt": 4,
        "learner.advantage_options": {"failed": 0.5, "threshold": 0.05},
        "learner.mini_batches": 8,
    }
    del stored["eval.greedy"]
    file.with_name("config.json").write_text(json.dumps(nested(stored)))
    changes = {"allocation.prompts_per_step": 8, "allocation.rollouts_per_prompt": 16}
    following = {"allocation.options": {"focus": 2.0}, "eval.greedy": False}
    assert values_of(load_config(file.with_name("config.json"), changes)) == stored | changes | following


@pytest.mark.parametrize(
    ("change", "following"),
    [
        ({}, {}),
        ({"prompts_per_step": 8}, {"min_signal_groups": 2}),
        ({"rollouts_per_prompt": 10}, {"choose_size": None, "margin": 0.005}),
        ({"design": "sequential"}, {"choose_size": None, "round_size": 2}),
        ({"options.unbiased": True}, {"unbiased": True, "focus": None, "cost_power": None}),
    ],
)
def test_a_run_that_chose_its_group_sizes_keeps_its_recipe_through_two_resumes(file, change, following):
    old = {"focus": 1.0, "cost_power": 0.5, "max_ratio": 4.0, "choose_size": True}
    old |= {"margin": 0.0125, "min_signal_groups": 8}
    values = released(file)
    values |= {"allocation.options": old, "allocation.rollouts_per_prompt": 4, "allocation.cost": "seconds"}
    values["learner.advantage_options"] = {"failed": 0.5, "threshold": 0.05}
    (stored := file.with_name("config.json")).write_text(json.dumps(nested(values)))
    store(resolve_config(stored, {"learner.lr": 1e-5}), file.parent)
    config = load_config(stored, {f"allocation.{key}": value for key, value in change.items()})
    assert config.allocation.options == {name: value for name, value in (old | following).items() if value}
    assert config.allocation.rollouts_per_prompt == change.get("rollouts_per_prompt", 4)
    assert (config.allocation.cost, config.learner.advantage_options.get("replay")) == ("seconds", None)


@pytest.mark.parametrize("change", [{}, {"allocation.rollouts_per_prompt": 8}])
def test_a_run_of_an_earlier_release_on_short_answers_keeps_its_threshold(file, change):
    values = released(file, {"sampling.max_tokens": 12})
    values |= {"allocation.options": {"focus": 1.0}, "allocation.rollouts_per_prompt": 4}
    values["learner.advantage_options"] = {"failed": 0.5, "threshold": 0.05}
    (stored := file.with_name("config.json")).write_text(json.dumps(nested(values)))
    assert load_config(stored, change).learner.advantage_options == {"failed": 0.5, "threshold": 0.05}


def test_origins_survive_resumes_and_an_edited_key_counts_as_given(file):
    stored = store(resolve_config(file, {"run.recipe": "recommended-4", "run.epochs": 1}), file.parent)
    store(resolve_config(stored, {"learner.lr": 1e-5}), file.parent)
    stored.write_text(stored.read_text().replace('"max_ratio": 4.0', '"max_ratio": 3'))
    config, origins = resolve_config(stored, {"allocation.prompts_per_step": 8})
    assert config.allocation.options["max_ratio"] == 3
    expected = {
        "run.seed": "default",
        "run.steps": "other keys",
        "model.path": "file",
        "model.dtype": "machine",
        "learner.lr": "command line",
        "learner.advantage_options.replay": "recipe",
        "allocation.options.max_ratio": "stored run",
    }
    assert {key: origins[key] for key in expected} == expected
