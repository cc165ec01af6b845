"""The control: a run that does not allocate, and is otherwise the same as a given one.

It has uniform groups of four with a leave-one-out baseline, and neither selection nor subsampling. A group whose
rewards are equal has no advantages, so the learner spends no time on it.
"""

from __future__ import annotations

from typing import Any

from gvm_stream.config import Config, step_budget
from gvm_stream.config.dotted_keys import defaults, nested
from gvm_stream.config.file import parse_config, values_for_all_hosts
from gvm_stream.config.recipes import PLAIN
from gvm_stream.errors import ConfigError

GROUP_SIZE = 4
SHARED = ("allocation.max_lag", "allocation.carry_over", "allocation.max_attempts")
"""The keys of [allocation] that set the pace of the stream, and decide nothing about prompts."""


def control_keys(config: Config) -> dict[str, Any]:
    """Return the values with which `config` becomes its control."""
    reset = [key for key in defaults() if key.startswith("allocation.") and key not in SHARED]
    reset += [f"data.{key}" for key in config.data.feature_keys]  # only estimates of pass rates read these
    reset += ["learner.advantage_options", "learner.energies"]
    return {key: PLAIN.get(key, defaults()[key]) for key in reset} | {
        "run.recipe": "",
        "allocation.policy": "uniform",
        "allocation.rollouts_per_prompt": GROUP_SIZE,
        "allocation.prompts_per_step": max(1, round(step_budget(config.allocation) / GROUP_SIZE)),
        "learner.advantage": "rloo",
    }


def control_of(config: Config, source: str) -> Config:
    """Return the control of the configuration from `source`. Raise ConfigError if it has no fair one."""
    allocation, learner = config.allocation, config.learner
    if allocation.policy == "uniform" and not (allocation.has_target or allocation.retire_alpha or allocation.keep):
        raise ConfigError(
            f'allocation.policy = "uniform" for {source} allocates nothing; expected a policy that does, such as '
            '"adaptive", or the directories of runs to compare'
        )
    values = values_for_all_hosts(config) | control_keys(config)
    if (groups := values["allocation.prompts_per_step"]) < learner.mini_batches and not learner.split_groups:
        raise ConfigError(
            f"learner.mini_batches = {learner.mini_batches} for {source} is more than the {groups} groups in a batch "
            f"of the control; expected at most {groups}, or a larger allocation.prompts_per_step"
        )
    return parse_config(nested(values), f"the control of {source}", with_recipe=False)
