"""Decides the value of every key, for a new run and for a stored one, and says where each comes from.

A key has its default, unless it is implied by the recipe or another key, unless it is given. A stored run keeps its
values, whatever a later release would decide, except those that follow from what is given again.

Keys are dotted here, and each option of a policy, an advantage or a loss is a key of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gvm_stream.config.dotted_keys import defaults, dotted, implied_keys, merged, nested
from gvm_stream.config.former_recipe import former_keys, has_former_recipe
from gvm_stream.config.origins import KeyOrigin, Origins
from gvm_stream.config.overrides import Overrides
from gvm_stream.config.recipes import BELONGS_TO, recipe_keys

Keys = dict[str, Any]
OPTIONS = ("allocation.options", "learner.advantage_options", "learner.loss_options")
OF_HOST = ("model.dtype", "learner.device", "producer.device")


def with_options(values: Mapping[str, Any]) -> Keys:
    """Return dotted keys with the options in the place of their tables."""
    found: Keys = {}
    for key, value in values.items():
        split = key in OPTIONS and isinstance(value, dict) and not any("." in name for name in value)
        found |= {f"{key}.{name}": one for name, one in value.items()} if split else {key: value}
    return found


def _implied(given: Keys, *, former: bool) -> Keys:
    """Return the value that each key has unless it is given, in a new run or in one with the `former` recipe."""
    keys = with_options({**defaults(), **implied_keys(dotted(nested(given)))})
    return keys | former_keys(given, keys) if former else keys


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
    last = {key: value for key, value in stored.items() if origins[key].is_given}
    typed = with_options(dotted(overrides.apply({})))
    replaced = {table for table, owner in BELONGS_TO.items() if typed.get(owner) not in (None, stored.get(owner))}
    raw = overrides.apply(nested({key: value for key, value in last.items() if _table(key) not in replaced}))
    given = with_options(dotted(raw))
    former = has_former_recipe(stored, recorded)
    values = follow(stored, _implied(last, former=former) | last, _implied(given, former=former) | given)
    kept = {key: origins[key] for key, value in stored.items() if values.get(key) == value and key not in typed}
    left_open = {key: value for key, value in values.items() if key not in given}
    return merged(nested(left_open), raw), origins_of(given, KeyOrigin.OVERRIDE) | kept


def follow(stored: Keys, before: Keys, after: Keys) -> Keys:
    """Return the `stored` keys with the changes between two decisions of this release: the one for what the run was
    given `before`, and the one for what it is given now. Differences between `stored` and `before` are those between
    releases, and stay. So a run gains no option that its recipe did not have."""
    changed = {key for key in before | after if before.get(key) != after.get(key)}
    newer = {key for key in before.keys() - stored.keys() if _table(key) in OPTIONS}
    values = stored | {key: after.get(key) for key in sorted(changed - newer)}
    for key in stored | after:
        if owner := BELONGS_TO.get(key) or BELONGS_TO.get(_table(key)):
            if values.get(owner) != stored.get(owner):
                values[key] = after.get(key)
            elif values.get(owner) != after.get(owner):  # today's keys are for another policy, advantage or loss
                values[key] = stored.get(key)
    return {key: value for key, value in values.items() if value is not None}


def stored_origins(stored: Keys, recorded: Origins) -> Origins:
    """Return the origins of a stored run's keys. One without a record counts as given if nothing else explains it."""
    given = {key: value for key, value in stored.items() if key in recorded and recorded[key].is_given}
    unknown = {key: value for key, value in stored.items() if key not in recorded}
    given |= {key: unknown[key] for key in ("run.recipe",) if unknown.get(key)}
    for _ in range(3):  # the first round finds the inputs, and the others leave out what follows from them
        implied = _implied(given, former=has_former_recipe(stored, recorded))
        given = {key: value for key, value in given.items() if key in recorded}
        given |= {key: value for key, value in unknown.items() if key not in implied or implied[key] != value}
    return dict.fromkeys(stored, KeyOrigin.DEFAULT) | origins_of(given, KeyOrigin.STORED) | recorded


def _table(key: str) -> str:
    return key.rpartition(".")[0]
