from __future__ import annotations

import json
import random
from pathlib import Path

import msgspec
import pytest

from gvm_stream.allocator import OnlineAllocator, Scored
from gvm_stream.commands.cli import main
from gvm_stream.config import AllocationSection, Config
from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.config.dotted_keys import defaults, implied_keys, values_of
from gvm_stream.config.file import load_config, parse_config, written
from gvm_stream.config.learner import LearnerSection
from gvm_stream.config.recipes import RECIPES
from gvm_stream.config.rules.unused import unused_keys
from gvm_stream.errors import ConfigError
from gvm_stream.runner.setup.decisions import decide
from tests.support import ROOT
from tests.support.matrix.short_run import train
from tests.support.plain import plain_settings

EXAMPLE = ROOT / "examples" / "arithmetic.toml"


def with_recipe(name: str, *overrides: str) -> Config:
    teacher = ["learner.teacher=arithmetic/teacher"] if name == "distill" else []
    return load_config(EXAMPLE, [f"run.recipe={name}", *teacher, *overrides])


def stored(config: Config, folder: Path) -> Path:
    (folder / "config.json").write_bytes(written(config))
    return folder


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_sets_its_keys_on_the_example_and_each_has_an_effect(name: str) -> None:
    config = with_recipe(name)
    keys = dict(RECIPES[name].keys)
    assert {key: values_of(config)[key] for key in keys} == keys
    without_name = msgspec.structs.replace(config, run=msgspec.structs.replace(config.run, recipe=""))
    assert not list(unused_keys(without_name))


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_changes_the_weights_in_every_batch(name: str, tmp_path: Path) -> None:
    config = with_recipe(name, f"run.dir={tmp_path}", "run.steps=4", "learner.max_logprob_mismatch=100")
    assert len({one.weights.checksum for one in train(config).published}) == 5


@pytest.mark.parametrize(
    ("name", "sizes"), [("grpo", {8}), ("dapo", {16}), ("rloo", {4}), ("raft_pp", {4}), ("distill", {1})]
)
def test_a_recipe_with_fixed_groups_gives_every_prompt_the_same(name: str, sizes: set[int]) -> None:
    settings = allocator_settings(with_recipe(name).allocation, max_tokens=80, steps=1)
    allocator, chance = OnlineAllocator(settings, seed=0), random.Random(0)
    allocator.add(map(str, range(200)))
    while (groups := allocator.batch(0)) is None:
        for item in allocator.ask(slots=64, version=0):
            outcome = Scored(reward=float(chance.random() < 0.5), tokens=9, seconds=1.0, oldest_version=0)
            allocator.tell(item.rollout_id, item.attempt, outcome)
    assert {len(group.members) for group in groups} == sizes


def test_an_empty_recipe_sets_no_key_of_the_method() -> None:
    config = parse_config({"model": {"path": "m"}, "data": {"train": "t"}, "run": {"recipe": ""}}, "a.toml")
    assert (config.allocation, config.learner.loss, config.learner.lr) == (
        plain_settings(AllocationSection),
        "pg",
        "auto",
    )


@pytest.mark.parametrize(
    ("name", "override", "key", "value"),
    [
        ("grpo", "learner.kl_coefficient=0", "learner.kl_coefficient", 0),
        ("grpo", "learner.loss_options.high=0.3", "learner.loss_options", {"low": 0.2, "high": 0.3}),
        ("grpo", "learner.loss=ppo_clip", "learner.loss_options", {"low": 0.2, "high": 0.2}),
        ("grpo", "learner.loss=cispo", "learner.loss_options", {}),
        ("gvm_raft_pp", "allocation.policy=neyman", "allocation.options", {}),
        ("grpo", "allocation.rollouts_per_prompt=16", "allocation.rollouts_per_prompt", 16),
        ("grpo", "allocation.rollouts_per_prompt=64", "allocation.max_rollouts", 64),
        ("recommended", "allocation.rollouts_per_prompt=16", "allocation.max_rollouts", 32),
        ("recommended", "allocation.rollouts_per_prompt=32", "allocation.max_rollouts", 64),
        ("recommended", "allocation.rollouts_per_prompt=128", "allocation.max_rollouts", 256),
        ("recommended-4", "allocation.rollouts_per_prompt=32", "allocation.max_rollouts", 32),
        ("recommended-4", "allocation.rollouts_per_prompt=64", "allocation.max_rollouts", 128),
        ("recommended", "allocation.policy=uniform", "learner.advantage", "allocated"),
        ("recommended", "allocation.policy=reinforce_ada_pos", "learner.advantage", "allocated"),
        ("recommended-4", "allocation.design=sequential", "learner.advantage", "allocated"),
        ("recommended", "allocation.coefficient=reinforce", "learner.advantage", "allocated"),
        ("recommended", "allocation.keep=2", "learner.advantage", "allocated"),
        ("recommended-4", "learner.advantage=allocated", "learner.advantage_options", {"failed": 0.5, "graded": True}),
        ("recommended", "allocation.policy=uniform", "allocation.cost", "tokens"),
        ("recommended", "learner.advantage=rloo", "learner.advantage_options", {}),
        ("recommended", "allocation.variance_target=0.5", "allocation.policy", "adaptive"),
        ("recommended", "allocation.variance_target=0.5", "allocation.rollouts_per_prompt", 4),
        ("recommended", "allocation.rollouts_per_prompt=8", "allocation.options", {"keep_size": True}),
        ("recommended", "allocation.options.max_ratio=2", "allocation.policy", "elimination"),
        ("recommended", "learner.advantage_options.replay=0", "allocation.policy", "elimination"),
        ("recommended", "allocation.options.curriculum=0", "allocation.policy", "adaptive"),
        ("recommended", "learner.advantage=rloo", "allocation.policy", "elimination"),
        ("recommended", "allocation.max_rollouts=1", "allocation.rollouts_per_prompt", 1),
        ("recommended", "learner.loss_options.high=0.3", "learner.loss", "ppo_clip"),
        ("recommended", "learner.loss_options.weights=mask", "learner.loss", "pg"),
        ("recommended", "learner.loss_options.cap=3", "learner.loss", "pg"),
        ("recommended", "learner.lr=auto", "learner.merge_mini_batches", True),
        ("recommended", "learner.lr=1e-5", "learner.merge_mini_batches", False),
        ("recommended", "learner.mini_batches=4", "learner.merge_mini_batches", False),
        ("recommended", "allocation.keep=2", "learner.advantage_options", {}),
        ("recommended", "allocation.policy=uniform", "allocation.min_rollouts", 2),
        ("dapo", "sampling.max_tokens=20480", "verifier.overlong.buffer_tokens", 4096),
        ("dapo", "sampling.max_tokens=3", "verifier.overlong.buffer_tokens", 1),
        ("dapo", "eval.max_tokens=5", "verifier.overlong.buffer_tokens", 5),
        ("dapo", "verifier.overlong.mode=score", "verifier.overlong.penalty", 1.0),
    ],
)
def test_an_explicit_key_wins_and_the_recipe_follows_it(name: str, override: str, key: str, value: object) -> None:
    config = with_recipe(name, override)
    assert values_of(config)[key] == value
    assert not list(unused_keys(config))


@pytest.mark.parametrize(
    ("override", "group", "replay"),
    [
        ("allocation.policy=uniform", 2, 0.25),
        ("allocation.options.unbiased=true", 2, 0.25),
        ("allocation.rollouts_per_prompt=10", 10, 0.25),
        ("allocation.min_rollouts=3", 4, 0.25),
        ("allocation.options.choose_size=true", 4, 0.25),
        ("allocation.budget=variance", 4, 0.25),
        ("allocation.design=sequential", 4, None),
        ("allocation.variance_target=1", 4, None),
        ("allocation.keep=3", 4, None),
        ("learner.advantage=grpo", 4, None),
        ("learner.loss=gvpo", 2, None),
    ],
)
def test_group_size_and_replay_of_the_recommended_recipe_follow_the_other_keys(override, group, replay):
    config = with_recipe("recommended-4", override)
    assert (config.allocation.rollouts_per_prompt, config.learner.advantage_options.get("replay")) == (group, replay)
    assert not list(unused_keys(config))


@pytest.mark.parametrize(
    ("override", "threshold", "replay"),
    [
        ("run.seed=1", 0.4, 0),
        ("allocation.policy=uniform", 0.4, 0),
        ("learner.advantage_options.replay=0.1", 0.4, 0.1),
        ("sampling.max_tokens=17", 0.05, 0.25),
        ("allocation.rollouts_per_prompt=2", 0.05, 0.25),
        ("allocation.variance_target=1", None, None),
        ("run.recipe=grpo", None, None),
    ],
)
def test_larger_groups_of_short_answers_get_a_higher_threshold_and_no_replay(override, threshold, replay):
    config = with_recipe("recommended-4", "sampling.max_tokens=16", "allocation.rollouts_per_prompt=4", override)
    options = config.learner.advantage_options
    assert (options.get("threshold"), options.get("replay")) == (threshold, replay)
    assert not list(unused_keys(config))


def test_replay_is_refused_with_a_loss_that_compares_a_group():
    with pytest.raises(ConfigError, match=r'replay = 0.5 must be 0 with learner.loss = "gvpo"'):
        with_recipe("recommended-4", "learner.loss=gvpo", "learner.advantage_options.replay=0.5")


@pytest.mark.parametrize(("name", "hint"), [("RAFT++", 'did you mean "raft_pp"?'), ("x", "there are recommended, ")])
def test_an_unknown_recipe_is_refused_with_the_nearest(name: str, hint: str) -> None:
    with pytest.raises(ConfigError) as caught:
        with_recipe(name)
    assert str(caught.value).startswith(f'run.recipe = "{name}" on the command line for {EXAMPLE} is unknown; {hint}')


@pytest.mark.parametrize(("given", "coefficient"), [((), "raft"), (("allocation.coefficient=reinforce",), "reinforce")])
def test_the_default_recipe_plans_its_groups_for_a_given_raft_advantage(given, coefficient) -> None:
    allocation = with_recipe("recommended", "learner.advantage=raft", *given).allocation
    assert (allocation.policy, allocation.coefficient) == ("elimination", coefficient)


def test_an_error_says_which_of_its_keys_the_recipe_has_set() -> None:
    with pytest.raises(ConfigError, match=r'\(run.recipe = "grpo" sets allocation.coefficient\)$'):
        with_recipe("grpo", "learner.advantage=raft")
    with pytest.raises(ConfigError, match=r"expected `int` >= 1$"):
        with_recipe("grpo", "run.steps=0")


def test_keys_of_the_file_that_hide_a_recipe_of_the_command_line_are_named(caplog: pytest.LogCaptureFixture) -> None:
    with_recipe("grpo", "learner.loss=cispo")
    assert not caplog.messages
    load_config(ROOT / "examples" / "arithmetic_groups.toml", ["run.recipe=grpo"])
    (message,) = caplog.messages
    assert 'learner.advantage = "allocated" instead of "grpo"' in message


@pytest.mark.parametrize("name", RECIPES)
def test_the_directory_of_a_run_gives_the_same_configuration(name: str, tmp_path: Path) -> None:
    assert load_config(stored(with_recipe(name), tmp_path)) == with_recipe(name, f"run.dir={tmp_path}")


@pytest.mark.parametrize(("before", "after"), [("single", "grpo"), ("dapo", "single"), ("gvm_raft_pp", "rloo")])
def test_another_recipe_takes_the_place_of_that_of_a_stored_run(before: str, after: str, tmp_path: Path) -> None:
    own = [f"run.dir={tmp_path}", "learner.entropy_bonus=0.1", "learner.mini_batches=16"]
    folder = stored(with_recipe(before, *own), tmp_path)
    assert load_config(folder, [f"run.recipe={after}"]) == with_recipe(after, *own)


@pytest.mark.parametrize(
    "overrides",
    [
        ["--run.recipe=dapo"],
        ["--learner.mini_batches=1"],
        ["--model.dtype=bfloat16", "--run.recipe=grpo", "--learner.loss_options.high=0.3"],
        ["--run.epochs=2", "--run.steps=100"],
    ],
)
def test_the_differences_read_back_as_the_same_configuration(overrides, tmp_path: Path, capsys) -> None:
    assert main(["config", str(EXAMPLE), "--diff", *overrides]) == 0
    text = capsys.readouterr().out
    (tmp_path / "a.toml").write_text(text)
    assert load_config(tmp_path / "a.toml") == load_config(EXAMPLE, overrides)
    assert "seed" not in text


def test_the_differences_say_which_keys_come_from_the_recipe(tmp_path: Path, capsys) -> None:
    folder = str(stored(with_recipe("rloo"), tmp_path))
    main(["config", folder, "--diff"])
    assert '\n# from the recipe: advantage = "rloo"\n' in capsys.readouterr().out
    main(["config", folder, "--diff", "--json"])
    shown = json.loads(capsys.readouterr().out)
    of_recipe = {"advantage": "rloo", "loss": "pg", "mini_batches": 1, "merge_mini_batches": False, "max_grad_norm": 1}
    of_groups = ["allocation.policy", "allocation.rollouts_per_prompt", "allocation.min_rollouts"]
    assert shown["from_recipe"] == [*of_groups, *(f"learner.{name}" for name in of_recipe)]
    assert shown["config"]["learner"] == of_recipe | {"micro_batch_tokens": 4096, "device": "cpu"}
    assert list(shown["config"]["model"]) == ["path"]


def test_every_recipe_is_documented() -> None:
    page = "".join((ROOT / "docs" / name).read_text(encoding="utf-8") for name in ("training.md", "policies.md"))
    assert [name for name in RECIPES if f"| `{name}` |" not in page] == []


def test_a_stored_run_keeps_its_keys_although_its_recipe_has_changed(tmp_path: Path) -> None:
    before = msgspec.json.decode(written(with_recipe("recommended-4")))
    before["allocation"]["options"] = before["learner"]["advantage_options"] = {}
    del before["allocation"]["cost"]
    (tmp_path / "config.json").write_bytes(msgspec.json.encode(before))
    config = load_config(tmp_path, ["run.steps=999"])
    assert (config.allocation.options, config.allocation.cost, config.learner.advantage_options) == ({}, "tokens", {})


def test_a_stored_run_of_the_default_keeps_the_loss_without_a_trust_region_until_another_is_given(tmp_path) -> None:
    stored(with_recipe("recommended", "learner.loss=pg"), tmp_path)
    assert load_config(tmp_path, ["run.steps=999", "allocation.max_lag=8"]).learner.loss == "pg"
    assert load_config(tmp_path, ["learner.loss=ppo_clip"]).learner.loss == "ppo_clip"


def test_a_run_without_keys_has_the_declared_defaults() -> None:
    implied = {key: value for key, value in implied_keys({}).items() if key != "allocation.options"}
    assert implied == {key: defaults()[key] for key in implied}
    assert (LearnerSection().loss, LearnerSection().lr) == ("ppo_clip", "auto")


def test_the_example_has_the_method_that_init_chooses() -> None:
    chosen = decide(str(EXAMPLE.with_suffix("") / "model"), str(EXAMPLE.with_suffix("") / "train.jsonl")).config()
    sizes = {"micro_batch_tokens": 0, "threads": 0}
    assert msgspec.structs.replace(load_config(EXAMPLE).learner, **sizes) == msgspec.structs.replace(
        chosen.learner, **sizes
    )


@pytest.mark.parametrize("override", ["allocation.policy=uniform", "run.recipe=grpo", "run.recipe=single"])
def test_a_stored_run_loses_the_options_of_a_policy_that_is_replaced(override: str, tmp_path: Path) -> None:
    allocation = load_config(stored(with_recipe("recommended-4"), tmp_path), [override]).allocation
    assert (allocation.options, allocation.cost) == ({}, "tokens")
