"""Validation of the keys that turn built-in methods on. Each check raises ValueError."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gvm_stream.estimators.advantages import ADVANTAGES, Advantage
from gvm_stream.estimators.choice import check_pair
from gvm_stream.estimators.critic import WithCritic
from gvm_stream.estimators.demonstrations import DEMONSTRATIONS
from gvm_stream.estimators.losses import LOSSES, Loss, PolicyGradientTopK

if TYPE_CHECKING:
    from gvm_stream.config import Config, LearnerSection


def built_in_estimators(learner: LearnerSection) -> tuple[Advantage, Loss]:
    """Return the advantage and the loss. A class of the user is not imported, and its base class stands for it."""
    return (
        Advantage() if ":" in learner.advantage else ADVANTAGES.make(learner.advantage, learner.advantage_options),
        Loss() if ":" in learner.loss else LOSSES.make(learner.loss, learner.loss_options),
    )


def check_methods(config: Config, advantage: Advantage, loss: Loss) -> None:
    learner = config.learner
    for key in ("solution_starts", "solution_after_failure"):
        if (value := getattr(config.data, key)) and not config.data.solution_column:
            raise ValueError(
                f"data.{key} = {str(value).lower()} needs data.solution_column, the column with the solutions"
            )
    if advantage.extra_answers(config.sampling.max_tokens).count:
        require_single_turn(config)
    if learner.demonstrations != "none" or learner.demonstrations_options:
        _check_demonstrations(config, advantage)
    check_pair(learner.advantage, advantage, learner.loss, loss)
    if loss.peers or advantage.measured or isinstance(advantage, WithCritic):
        require_whole_responses(config)
    _check_subsampling(config, loss)
    if learner.teacher or loss.needs_lesson or loss.taught:
        _check_teacher(config, loss)


def require_single_turn(config: Config) -> None:
    if config.environment.multi_turn:
        raise ValueError(
            f'learner.advantage = "{config.learner.advantage}" needs extra answers to every prompt, which '
            f"rollouts in an environment ({config.environment.setting}) do not have"
        )


def require_whole_responses(config: Config) -> None:
    if config.environment.multi_turn:
        learner = config.learner
        raise ValueError(
            f"learner.advantage = {learner.advantage!r} and learner.loss = {learner.loss!r} compare whole "
            f"responses, but an environment may divide them into several contexts "
            f"({config.environment.setting})"
        )


def trains_on_every_rollout(learner: LearnerSection, loss: Loss) -> str:
    """Return the key of the learner that gives a gradient to rollouts without an advantage, or an empty string."""
    causes = {
        "kl_coefficient": learner.kl_coefficient,
        "entropy_bonus": learner.entropy_bonus,
        "loss": loss.every_rollout,
    }
    return next(filter(causes.get, causes), "")


def _check_subsampling(config: Config, loss: Loss) -> None:
    learner, cost = config.learner, config.allocation.options.get("training_cost", 0)
    key = trains_on_every_rollout(learner, loss)
    if key and cost not in (0, "auto") and config.allocation.policy == "adaptive":
        raise ValueError(
            f"allocation.options.training_cost = {cost} saves nothing with learner.{key} = {getattr(learner, key)}, "
            'which trains on every rollout; expected "auto" or 0'
        )


def _check_demonstrations(config: Config, advantage: Advantage) -> None:
    learner = config.learner
    compared = (
        ":" not in learner.demonstrations
        and DEMONSTRATIONS.make(learner.demonstrations, learner.demonstrations_options).compared
    )
    if compared and advantage.extra_answers(config.sampling.max_tokens).count:
        raise ValueError(
            f'learner.demonstrations = "{learner.demonstrations}" compares solutions with rollouts, and '
            f'learner.advantage = "{learner.advantage}" needs extra answers, which solutions do not have'
        )
    if not config.data.solution_column:
        raise ValueError(
            f'learner.demonstrations = "{learner.demonstrations}" needs data.solution_column, the column with a '
            "worked solution of each prompt"
        )


def _check_teacher(config: Config, loss: Loss) -> None:
    learner, temperature = config.learner, config.sampling.temperature
    if not learner.teacher:
        raise ValueError(f'learner.loss = "{learner.loss}" needs learner.teacher, a model that scores the responses')
    if type(loss) is not Loss and not (loss.needs_lesson or loss.taught):
        raise ValueError(
            f'learner.teacher = "{learner.teacher}" has no effect with learner.loss = "{learner.loss}"; the losses '
            "distill, distill_top_k and pg_top_k use it"
        )
    if isinstance(loss, PolicyGradientTopK) and config.sampling.truncates:
        raise ValueError(
            f'learner.loss = "{learner.loss}" normalises over the tokens of the teacher, and sampling.top_p, top_k '
            'or min_p over those of the sampler; expected learner.loss = "pg", or none of these keys'
        )
    served = learner.teacher.startswith(("http://", "https://"))
    if served and config.data.images:
        raise ValueError(
            f'learner.teacher = "{learner.teacher}" is a server, which gets no images; with data.images = true, '
            "expected a folder or a hub name"
        )
    if served and temperature != 1:
        raise ValueError(
            f"sampling.temperature = {temperature:g} must be 1 if learner.teacher is a server, which gives "
            "log-probs at that temperature only"
        )
