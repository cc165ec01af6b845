"""Optional methods, one in each file. Allocator, producers and learner know them only by the hooks in `base.py`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from inspect import isfunction, signature
from typing import Any, Literal, TypeVar

from gvm_stream.common.user_code import import_class
from gvm_stream.config import Config
from gvm_stream.config.rollout_cost import max_cost, max_sampling_cost
from gvm_stream.config.rules import refuse, table
from gvm_stream.config.rules.learner import built_in_estimators, trains_on_every_rollout
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.advantages import ADVANTAGES, Advantage
from gvm_stream.estimators.losses import LOSSES, Loss
from gvm_stream.methods.base import (
    ExtraRequest,
    Forward,
    LearnerContext,
    LearnerMethod,
    Method,
    OptimizerStep,
    PromptMethod,
    RequestMethod,
)
from gvm_stream.methods.critic import CriticMethod
from gvm_stream.methods.demonstrations import DemonstrationsMethod
from gvm_stream.methods.distillation import DistillationMethod
from gvm_stream.methods.extra_answers import ExtraAnswersMethod
from gvm_stream.methods.gvpo import GvpoMethod
from gvm_stream.methods.measured_advantage import MeasuredAdvantageMethod
from gvm_stream.methods.router_shift import RouterShiftMethod
from gvm_stream.methods.solution_prefix import SolutionPrefixMethod
from gvm_stream.models.dtypes import runs_in_float16

__all__ = [
    "ExtraRequest",
    "Forward",
    "LearnerContext",
    "LearnerMethod",
    "Method",
    "OptimizerStep",
    "PromptMethod",
    "RequestMethod",
]

M = TypeVar("M", bound=Method)

BUILT_IN: tuple[type[Method], ...] = (
    SolutionPrefixMethod,
    ExtraAnswersMethod,
    DemonstrationsMethod,
    GvpoMethod,
    MeasuredAdvantageMethod,
    CriticMethod,
    DistillationMethod,
    RouterShiftMethod,
)


class Methods:
    """The methods that a run uses, by their hooks."""

    def __init__(self, config: Config, advantage: Advantage, loss: Loss, own: Sequence[type[Method]] = ()) -> None:
        self.config, self.advantage, self.loss = config, advantage, loss
        self.all = [method for kind in (*BUILT_IN, *own) if (method := kind(config, advantage, loss)).enabled]
        self.learner = [method for method in self.all if isinstance(method, LearnerMethod)]
        self.prompts, self.requests = self._only(PromptMethod), self._only(RequestMethod)
        self.first_pass = any(method.first_pass for method in self.learner)
        self.needs_solution = any(method.needs_solution for method in self.learner)
        self.needs_no_reward = any(method.needs_no_reward for method in self.learner)
        extra_tokens = self.requests.max_extra_tokens() if self.requests else ()
        self.num_extra_requests = len(extra_tokens)
        self._extra_tokens = sum(extra_tokens)

    @property
    def max_cost(self) -> int | None:
        return max_cost(self.config, self._extra_tokens)

    @property
    def max_sampling_cost(self) -> int | None:
        return max_sampling_cost(self.config, self._extra_tokens)

    @property
    def trains_by_advantage(self) -> bool:
        """True if the learner is known to spend no time on a rollout whose advantage is 0."""
        learner = self.config.learner
        on_all = trains_on_every_rollout(learner, self.loss)
        return not (on_all or self.first_pass or self.needs_no_reward or ":" in learner.loss)

    def models(self) -> dict[str, str]:
        """Return the sources of the models that the learner loads beside the policy, by their keys."""
        return {key: source for method in self.learner for key, source in method.models().items()}

    def state_dict(self, kind: type[Method]) -> dict[str, Any]:
        """Return the states of the methods of a kind. That of a user's stands under its name, apart from all else."""
        state: dict[str, Any] = {}
        for method in self.all:
            if isinstance(method, kind) and (own := method.state_dict()):
                state |= own if type(method) in BUILT_IN else {f"method_{type(method).__name__}": own}
        return state

    def load_state_dict(self, kind: type[Method], state: Mapping[str, Any]) -> None:
        for method in self.all:
            if isinstance(method, kind):
                method.load_state_dict(
                    state if type(method) in BUILT_IN else state.get(f"method_{type(method).__name__}", {})
                )

    def _only(self, kind: type[M]) -> M | None:
        found = [method for method in self.all if isinstance(method, kind)]
        if len(found) > 1:
            names = " and ".join(type(method).__name__ for method in found)
            raise ValueError(f"run.methods: {names} are each a {kind.__name__}, expected at most one in a run")
        return found[0] if found else None


def load_methods(config: Config, user_code: Literal["none", "shared", "all"]) -> Methods:
    """Return the methods of a run after their validation. Raise ConfigError if one refuses the configuration.

    `user_code` says which of the user's classes are imported. `none`: no class. `shared`,
    for allocator and producers: `run.methods`, and the advantage if it is on this machine. `all`: also the loss.
    """
    learner = config.learner
    try:
        advantage, loss = built_in_estimators(learner)
        if ":" in learner.advantage and user_code != "none":
            with suppress(*([ValueError] if user_code == "shared" else [])):
                advantage = ADVANTAGES.make(learner.advantage, learner.advantage_options)
        if ":" in learner.loss and user_code == "all":
            loss = LOSSES.make(learner.loss, learner.loss_options)
        own = [_own_method(path) for path in config.run.methods if user_code != "none"]
        methods = Methods(config, advantage, loss, own)
        refuse(table.with_estimators(config, advantage, loss))
        for method in methods.all:
            method.validate()
    except ValueError as error:
        raise ConfigError(str(error)) from error
    except (TypeError, AttributeError, NotImplementedError) as error:
        if user_code == "none":
            raise
        given = f'learner.advantage = "{learner.advantage}" or run.methods = {list(config.run.methods)}'
        raise ConfigError(f"a class of {given} does not fit its base class: {error!r}") from error
    return methods


def check_user_classes(config: Config) -> None:
    """Apply the rules about the user's policy and advantage, which are not imported when a configuration is read."""
    methods = load_methods(config, "shared")
    refuse(table.with_user_classes(config, methods.advantage, methods.max_cost))


def models_of(config: Config) -> dict[str, str]:
    """Return the sources of the models that the learner loads, by their keys."""
    return {"model.path": config.model.source} | load_methods(config, "shared").models()


def float16_suits(config: Config) -> bool:
    """Return whether the policy, and every other model that the learner loads, can be computed in float16."""
    return all(runs_in_float16(source) for source in models_of(config).values())


def _own_method(path: str) -> type[Method]:
    """Import a method of the user. Raise ValueError for a hook that would never be called, or could not be."""
    kind, bases = import_class("run.methods", path, Method), (Method, PromptMethod, RequestMethod, LearnerMethod)
    hooks = {
        name: base
        for base in reversed(bases)
        for name, part in vars(base).items()
        if isfunction(part) and name[0] != "_"
    }
    for name, part in vars(kind).items():
        for hook in get_close_matches(name, hooks, 1, 0.9) if isfunction(part) and name[0] != "_" else ():
            base, expected = hooks[hook], signature(getattr(hooks[hook], hook))
            if hook != name or base not in kind.__mro__ or not _takes(part, len(expected.parameters)):
                wanted = f"{hook}({', '.join(expected.parameters)}) of a {base.__name__}"
                raise ValueError(f'run.methods: "{path}" has {name}{signature(part)}, expected {wanted}')
    return kind


def _takes(function: Callable[..., object], arguments: int) -> bool:
    with suppress(TypeError):
        return signature(function).bind(*range(arguments)) is not None
    return False
