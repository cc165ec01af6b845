"""Whether the installed trainer of TRL, the one that Unsloth puts in its place, and a script's subclass fit ours."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from inspect import Parameter, getsource, isfunction, signature, unwrap
from types import CodeType
from typing import Any

import trl

from gvm_stream.dependencies.installed import versions
from gvm_stream.integrations.versions import TRL

GENERATE, SCORE = "_generate_and_score_completions", "_calculate_rewards"
LOGPROBS = "_get_per_token_logps_and_entropies"
"""Private methods of TRL. The first is overridden, and the results of the others are read. The last may be missing."""
DELIVERING = "__init__", "_get_train_sampler", "_get_eval_sampler", "get_train_dataloader", "get_eval_dataloader"
BY_GROUP = {"UNSLOTH_GRPO_ZERO_VARIANCE_EXCLUDE": "1", "UNSLOTH_GRPO_LOSS_AGGREGATION": "prompt"}
"""Variables with which Unsloth weights the loss by groups of `num_generations`."""


def check_hooks(ours: type) -> None:
    """Raise ImportError unless the base class of `ours` calls `GENERATE` and `SCORE`."""
    base, source = ours.__base__, ""
    assert base is not None
    if "unsloth" in sys.modules and not issubclass(ours, trl.GRPOTrainer):
        raise ImportError(
            "unsloth was imported after gvm_stream.integrations.trl, whose trainer therefore lacks Unsloth's changes: "
            "import unsloth first"
        )
    for owner in base.__mro__:
        if "GRPO" in owner.__name__:
            with suppress(OSError, TypeError):
                source += getsource(owner)
    for name in (GENERATE, SCORE):
        if not hasattr(base, name) or (source and f"self.{name}(" not in source):
            raise misfit(f"does not call {name}")
    first = next(iter([*signature(getattr(base, GENERATE)).parameters.values()][1:]), None)
    if first is None or (first.name != "inputs" and first.kind is not Parameter.VAR_POSITIONAL):
        raise misfit(f"does not pass inputs to {GENERATE}")


def relies_on_groups(subclasses: Iterable[type]) -> bool:
    """Return whether a script's own classes read `num_generations`, other than to deliver rows."""
    members = (one for owner in subclasses for name, one in vars(owner).items() if name not in DELIVERING)
    methods = filter(isfunction, map(unwrap, filter(isfunction, members)))
    return any(_reads(method.__code__, "num_generations") for method in methods)


def _reads(code: CodeType, name: str) -> bool:
    return name in code.co_names or any(_reads(inner, name) for inner in code.co_consts if isinstance(inner, CodeType))


def warn_of_later_bases(subclass: type, ours: type) -> None:
    for owner in subclass.__mro__[subclass.__mro__.index(ours) :]:
        if GENERATE in vars(owner) and owner not in ours.__mro__:
            warnings.warn(
                f"the allocator replaces any advantages that {owner.__name__}.{GENERATE} makes: to change the "
                f"allocator's, put {owner.__name__} first among the bases of {subclass.__name__}",
                stacklevel=3,
            )


def misfit(what: str) -> ImportError:
    return ImportError(
        f"the GRPOTrainer of {versions(['trl'])} {what}, which gvm-stream needs: install a release of TRL from "
        f"{TRL[0]} to {TRL[1]}",
        name="trl",
    )


def check_unsloth_variables() -> None:
    for name, value in BY_GROUP.items():
        if "unsloth" in sys.modules and os.environ.get(name, "").strip().lower() == value:
            raise ValueError(f"{name} = {value} weights TRL's groups, which the allocator replaces: expected it unset")


@contextmanager
def replaced(owner: object, name: str, value: Any) -> Iterator[None]:
    """Give an object another attribute or method for a while."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    own[name] = value
    try:
        yield
    finally:
        del own[name]
        own.update(before)


@contextmanager
def results_of(owner: object, name: str) -> Iterator[list[Any]]:
    """Collect what a method of an object returns for a while, after any subclass has changed that."""
    method, results = getattr(owner, name), []

    @wraps(method)
    def noting(*args: Any, **options: Any) -> Any:
        results.append(result := method(*args, **options))
        return result

    with replaced(owner, name, noting):
        yield results
