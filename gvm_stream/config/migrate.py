"""Brings the config.json of a stored run to today's format, with the values that the run had.

A key that a file lacks gets the value that it stood for, and never what a new run would choose. So a key whose default
changes needs an entry in `WITHOUT_KEY`. To remove a key, raise `FORMAT` and add a step here.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gvm_stream.config.dotted_keys import defaults, dotted, merged, nested
from gvm_stream.config.judges import OPENAI_KEY
from gvm_stream.config.origins import KeyOrigin, read_origins
from gvm_stream.errors import ConfigError

FORMAT = 2
"""Files of format 1 have no number."""
JUDGE_KEY = "verifier.judge.api_key_env"
WITHOUT_KEY = {
    "run.recipe": "",
    "allocation.policy": "neyman",
    "allocation.rollouts_per_prompt": 8.0,
    "allocation.min_rollouts": 2,
    "producer.device": "cpu",
    "learner.device": "cpu",
    "learner.loss": "pg",
    "learner.lr": 1e-6,
    "learner.schedule": "constant",
    "learner.mini_batches": 1,
    "learner.merge_mini_batches": False,
    "learner.max_grad_norm": 1.0,
    "eval.greedy": False,
    "eval.fit_to_time": False,
}
"""What a run did whose file lacks these keys. For any other key, that is its default."""


def is_of_run(raw: Mapping[str, Any]) -> bool:
    """Return whether a run has written this file. A run writes every key, and the first had half of today's."""
    return len(dotted(raw)) > len(defaults()) / 3


def migrated(raw: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return the sections of the file at `path`, which has the content `raw`. Raise ConfigError if it is too new."""
    sections = dict(raw)
    if "run" not in sections:  # the file of a model may have a key `format`, too
        return sections
    number = sections.pop("format", 1)
    if number not in range(1, FORMAT + 1):
        raise ConfigError(f"{path} has the format {number!r:.40}; expected 1 to {FORMAT}, or a newer gvm-stream")
    if number == 1:
        values = dotted(sections)
        sections = merged(sections, nested(_numbered_recipe(values) | _judge_without_key(values, path.parent)))
    return completed(sections) if is_of_run(sections) else sections


def completed(sections: dict[str, Any]) -> dict[str, Any]:
    """Return the configuration of a run, as its config.json or its report has it, with today's keys and names."""
    sections = merged(nested(WITHOUT_KEY), sections)
    if dotted(sections).get("run.recipe") == "recommended-5":  # a second name of the default
        return merged(sections, nested({"run.recipe": "recommended"}))
    return sections


def _numbered_recipe(values: Mapping[str, Any]) -> dict[str, str]:
    """The name `recommended` has stood for other recipes. The run gets the name of its own, so that nothing follows
    from today's."""
    if values.get("run.recipe") != "recommended" or values.get("allocation.policy") == "adaptive":
        return {}
    if values.get("allocation.cost") == "seconds":
        number = 3 if values.get("learner.advantage") == "posterior" else 2
    else:
        number = 1 if values.get("learner.mini_batches") == 8 else 4
    return {"run.recipe": f"recommended-{number}"}


def _judge_without_key(values: Mapping[str, Any], folder: Path) -> dict[str, str]:
    """OpenAI's variable was the default for every host, and must not be sent to others."""
    if "verifier.http.api_key_env" in values or values.get(JUDGE_KEY) != OPENAI_KEY:
        return {}
    return {} if read_origins(folder, values).get(JUDGE_KEY, KeyOrigin.DEFAULT).is_given else {JUDGE_KEY: ""}
