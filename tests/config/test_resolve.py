"""A resumed run has the settings that it would have been started with."""

import json

import pytest

from gvm_stream.config.dotted_keys import nested, values_of
from gvm_stream.config.file import load_config, resolve_config, written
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
    (tmp_path / "run.toml").write_text('model.path = "m"\ndata.train = "d"\nproducer.engine = "transformers"')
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
    effort(["recommended", "recommended-4", "dapo"], ["", *sorted(RECIPES.keys() - {"distill", "recommended"})]),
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


def released(file, keys=None, recipe="recommended-4"):
    """Return the keys of a run with this recipe."""
    return values_of(load_config(file, {"run.recipe": recipe, **(keys or {})}))


@pytest.mark.parametrize("change", [{"allocation.policy": "uniform"}, {"learner.advantage_options.failed": 0.5}])
def test_a_key_against_the_rule_brings_no_replay_into_a_stored_run(file, change):
    stored = store(resolve_config(file, {"run.recipe": "recommended"}), file.parent)
    assert values_of(load_config(stored, change)) == released(file, change, "recommended")


def test_a_key_against_the_rule_is_named_beside_an_option_of_the_rule(file):
    with pytest.raises(ConfigError, match='advantage = "grpo" conflicts with'):
        load_config(
            file, {"run.recipe": "recommended", "allocation.options.curriculum": 0, "learner.advantage": "grpo"}
        )


@pytest.mark.parametrize(("change", "kept"), [({"learner.lr": 1e-5}, True), ({"run.target_accuracy": 0.9}, False)])
def test_a_resume_keeps_the_decay_as_long_as_the_run_has_an_end(file, change, kept):
    assert (load_config(store(resolve_config(file), file.parent), change).learner.schedule == "linear") == kept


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
    following = {"eval.greedy": False}
    assert values_of(load_config(file.with_name("config.json"), changes)) == stored | changes | following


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
