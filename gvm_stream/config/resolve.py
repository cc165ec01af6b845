"""Decides the value of every key, for a new run and for a stored one, and says where each comes from.

A key has its default, unless it is implied by the recipe or another key, unless it is given. A stored run keeps its
values, whatever a later release would decide, except those that follow from what is given again.

Keys are dotted here, and each option of a policy, an advantage or a loss is a key of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from gvm_stream.config.dotted_keys import defaults, dotted, has_end, implied_keys, merged, nested
from gvm_stream.config.origins import KeyOrigin, Origins
from gvm_stream.config.overrides import Overrides
from gvm_stream.config.recipes import BELONGS_TO, recipe_keys

Keys = dict[str, Any]
OPTIONS = ("allocation.options", "learner.advantage_options", "learner.loss_options")
OF_HOST = ("model.dtype", "learner.device", "producer.device")
RECIPE, SCHEDULE = "run.recipe", "learner.schedule"
METHOD = (
    *("allocation.", "sampling.", "learner.advantage", "learner.loss", "learner.aggregate", "learner.kl_"),
    *("learner.lr", "learner.schedule", "learner.warmup_steps", "learner.mini_batches", "learner.merge_mini_batches"),
    *("learner.max_grad_norm", "eval.greedy"),
)
"""Prefixes of the keys that say how a run learns, and not how it fits on a machine."""
KEPT = (*METHOD, *OF_HOST)
"""Prefixes of the keys that a run keeps if it is continued with a file that leaves them out."""
BY_LENGTH = (
    "allocation.options.cost_power",
    *(f"learner.advantage_options.{name}" for name in ("threshold", "replay")),
)
"""Options that `recommended-4` sets by `sampling.max_tokens` and the group size. A stored run keeps their values."""


def with_options(values: Mapping[str, Any]) -> Keys:
    """Return dotted keys with the options in the place of their tables."""
    found: Keys = {}
    for key, value in values.items():
        split = key in OPTIONS and isinstance(value, dict) and not any("." in name for name in value)
        found |= {f"{key}.{name}": one for name, one in value.items()} if split else {key: value}
    return found


def _implied(given: Keys) -> Keys:
    """Return the value that each key has unless it is given."""
    return with_options({**defaults(), **implied_keys(dotted(nested(given)))})


def origins_of(given: Keys, origin: KeyOrigin) -> Origins:
    """Return where the keys of a new run come from, if the given ones have this origin."""
    tables = dotted(nested(given))
    layers = {
        KeyOrigin.DEFAULT: with_options(defaults()),
        KeyOrigin.DERIVED: with_options(implied_keys(tables)),
        KeyOrigin.RECIPE: with_options(recipe_keys(tables)),
        origin: given,
        KeyOrigin.HOST: {key: "" for key in OF_HOST if given.get(key, defaults()[key]) == "auto"},
    }
    return {key: layer for layer, keys in layers.items() for key in keys}


def resume(stored: Keys, recorded: Origins, overrides: Overrides) -> tuple[dict[str, Any], Origins]:
    """Return the tables with which a stored run continues under `overrides`, and where their keys come from."""
    origins = stored_origins(stored, recorded)
    last = {key: value for key, value in stored.items() if origins[key].is_given} | _recipe(stored)
    typed = with_options(dotted(overrides.apply({})))
    replaced = {table for table, owner in BELONGS_TO.items() if typed.get(owner) not in (None, stored.get(owner))}
    raw = overrides.apply(nested({key: value for key, value in last.items() if _table(key) not in replaced}))
    raw = merged(raw, nested(_recipe(stored, typed)))
    given = with_options(dotted(raw))
    values = _continued(stored, last, given)
    kept = {key: origins[key] for key, value in stored.items() if values.get(key) == value and key not in typed}
    left_open = {key: value for key, value in values.items() if key not in given}
    return merged(nested(left_open), raw), origins_of(given, KeyOrigin.OVERRIDE) | kept


def kept_keys(stored: Keys, recorded: Origins, given: Keys) -> Keys:
    """Return the recipe of a stored run, and its keys in `KEPT` that a file with the `given` ones leaves open."""
    last = {
        key: value for key, value in stored.items() if (recorded[key].is_given if key in recorded else key in given)
    }
    recipe = _recipe(stored, given)
    values = _continued(stored, last | _recipe(stored), given | recipe)
    return {key: value for key, value in values.items() if key.startswith(KEPT) and key not in given} | recipe


def _recipe(stored: Keys, given: Keys | None = None) -> Keys:
    """Return the recipe with which a run continues: its own, unless another is named."""
    own, name = stored.get(RECIPE, ""), (given or {}).get(RECIPE)
    same = name is None or (name == "recommended" and str(own).startswith(name))
    return {RECIPE: own if same else name}


def _continued(stored: Keys, last: Keys, given: Keys) -> Keys:
    """Return the keys of a stored run that was given the `last` keys, and is now `given` these."""
    values = merge_stored(stored, _implied(last) | last, _implied(given) | given, given)
    keeps_schedule = SCHEDULE in stored and SCHEDULE not in last | given and has_end(values)  # also at a new rate
    return values | ({SCHEDULE: stored[SCHEDULE]} if keeps_schedule else {})


def merge_stored(stored: Keys, before: Keys, after: Keys, given: Collection[str] = ()) -> Keys:
    """Return a three-way merge: the `stored` keys, with the changes from `before` to `after` applied.

    `before` and `after` are what this release derives from the run's old and new input. Where `stored` differs from
    `before`, an earlier release chose otherwise, and its choice stays. So a run gains no option that its recipe did not
    have, and keeps the options in `BY_LENGTH` unless they are `given`."""
    changed = {key for key in before | after if before.get(key) != after.get(key)}
    newer = {key for key in before.keys() - stored.keys() if _table(key) in OPTIONS}
    steady = {key for key in BY_LENGTH if key not in given and _keeps(key, before, after)}
    values = stored | {key: after.get(key) for key in sorted(changed - newer - steady)}
    for key in stored | after:
        if owner := BELONGS_TO.get(key) or BELONGS_TO.get(_table(key)):
            if values.get(owner) != stored.get(owner):
                values[key] = after.get(key)
            elif values.get(owner) != after.get(owner):  # today's keys are for another policy, advantage or loss
                values[key] = stored.get(key)
    return {key: value for key, value in values.items() if value is not None}


def stored_origins(stored: Keys, recorded: Origins) -> Origins:
    found = origins_of(_given(stored, recorded), KeyOrigin.STORED)
    return dict.fromkeys(stored, KeyOrigin.DEFAULT) | found | recorded


def _given(stored: Keys, recorded: Origins) -> Keys:
    """Return the keys that a stored run was given. One without a record counts as given if nothing else explains it."""
    given = {key: value for key, value in stored.items() if key in recorded and recorded[key].is_given}
    unknown = {key: value for key, value in stored.items() if key not in recorded}
    for _ in range(3):  # the first round finds the inputs, and the others leave out what follows from them
        implied = _implied(given | _recipe(stored))
        given = {key: value for key, value in given.items() if key in recorded}
        given |= {key: value for key, value in unknown.items() if key not in implied or implied[key] != value}
    return given


def _keeps(key: str, before: Keys, after: Keys) -> bool:
    """Return whether an option in `BY_LENGTH` still applies. That for the cost is absent for short responses."""
    if key.startswith("allocation."):
        return not after.get("allocation.options.unbiased") and before.get(RECIPE) == after.get(RECIPE)
    return key in before and key in after


def _table(key: str) -> str:
    return key.rpartition(".")[0]
