"""Rules about [learner]: the optimiser, the advantage and the loss, and the methods that these turn on."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

from gvm_stream.config import Config, LearnerSection
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.estimators.advantages import ADVANTAGES, Advantage
from gvm_stream.estimators.choice import check_pair
from gvm_stream.estimators.critic import WithCritic
from gvm_stream.estimators.demonstrations import DEMONSTRATIONS
from gvm_stream.estimators.losses import LOSSES, Loss, PolicyGradientTopK


def ranges(config: Config) -> Iterator[str]:
    learner = config.learner
    if not all(0 <= beta < 1 for beta in learner.betas):
        yield f"learner.betas = {list(learner.betas)} must hold two numbers from 0 to below 1"
    if learner.keep_checkpoints == 1:
        yield "learner.keep_checkpoints = 1 must be at least 2, in case the last is damaged, or 0 for all"
    if learner.publish_every > config.allocation.max_lag + 1:
        yield (
            f"learner.publish_every = {learner.publish_every} must be at most allocation.max_lag + 1 = "
            f"{config.allocation.max_lag + 1}: no batch could be sampled by weights that are new enough"
        )


def optimisation(learner: LearnerSection) -> Iterator[str]:
    if learner.average and learner.bema:
        yield (
            f"learner.average = {learner.average:g} and learner.bema = {learner.bema:g} are two averages of the "
            "weights; expected one of them to be 0"
        )
    if learner.optimizer_options and ":" not in learner.optimizer:
        yield (
            f"learner.optimizer_options = {learner.optimizer_options} are for an optimiser that is given as "
            f'module:Class; learner.optimizer is "{learner.optimizer}"'
        )
    if learner.optimizer == "adamw_8bit" and find_spec("bitsandbytes") is None:
        yield f'learner.optimizer = "adamw_8bit" needs bitsandbytes: {install_advice("qlora")}'
    if learner.offload_activations and not learner.gradient_checkpointing:
        yield (
            "learner.offload_activations = true moves what learner.gradient_checkpointing keeps, which is false; "
            "expected true"
        )
    if learner.device == "cpu" and learner.attention.startswith("fl"):
        yield (
            f'learner.attention = "{learner.attention}" trains on GPUs only, and learner.device is "cpu"; expected '
            '"auto", "sdpa" or "eager"'
        )
    if learner.snr_scaling and not learner.measure_every:
        yield (
            f"learner.snr_scaling = {learner.snr_scaling:g} needs measurements of the gradient, and "
            "learner.measure_every = 0 means that there are none; expected 1 or more"
        )


def weights_folder(learner: LearnerSection) -> Iterator[str]:
    if learner.weights_dir not in ("", "auto") and not learner.weights_dir.startswith(("/", "~/")):
        yield f'learner.weights_dir = "{learner.weights_dir}": expected "auto", "" or a path that begins with / or ~/'


def built_in_estimators(learner: LearnerSection) -> tuple[Advantage, Loss]:
    """Return the advantage and the loss. A class of the user is not imported, and its base class stands for it."""
    return (
        Advantage() if ":" in learner.advantage else ADVANTAGES.make(learner.advantage, learner.advantage_options),
        Loss() if ":" in learner.loss else LOSSES.make(learner.loss, learner.loss_options),
    )


def advantage_and_loss(config: Config, advantage: Advantage, loss: Loss) -> Iterator[str]:
    """The two must fit each other. If they do not, `check_pair` raises ValueError."""
    check_pair(config.learner.advantage, advantage, config.learner.loss, loss)
    if loss.peers or advantage.measured or isinstance(advantage, WithCritic):
        yield from whole_responses(config)


def single_turn(config: Config) -> Iterator[str]:
    if config.environment.multi_turn:
        yield (
            f'learner.advantage = "{config.learner.advantage}" needs extra answers to every prompt, which '
            f"rollouts in an environment ({config.environment.setting}) do not have"
        )


def whole_responses(config: Config) -> Iterator[str]:
    if config.environment.multi_turn:
        learner = config.learner
        yield (
            f"learner.advantage = {learner.advantage!r} and learner.loss = {learner.loss!r} compare whole "
            f"responses, but an environment may divide them into several contexts "
            f"({config.environment.setting})"
        )


def subsampling(config: Config, loss: Loss) -> Iterator[str]:
    learner, cost = config.learner, config.allocation.options.get("training_cost", 0)
    key = trains_on_every_rollout(learner, loss)
    if key and cost not in (0, "auto") and config.allocation.policy == "adaptive":
        yield (
            f"allocation.options.training_cost = {cost} saves nothing with learner.{key} = {getattr(learner, key)}, "
            'which trains on every rollout; expected "auto" or 0'
        )


def trains_on_every_rollout(learner: LearnerSection, loss: Loss) -> str:
    """Return the key of the learner that gives a gradient to rollouts without an advantage, or an empty string."""
    causes = {
        "kl_coefficient": learner.kl_coefficient,
        "entropy_bonus": learner.entropy_bonus,
        "loss": loss.every_rollout,
    }
    return next(filter(causes.get, causes), "")


def demonstrations(config: Config, advantage: Advantage) -> Iterator[str]:
    learner = config.learner
    if learner.demonstrations == "none" and not learner.demonstrations_options:
        return
    compared = (
        ":" not in learner.demonstrations
        and DEMONSTRATIONS.make(learner.demonstrations, learner.demonstrations_options).compared
    )
    if compared and advantage.extra_answers(config.sampling.max_tokens).count:
        yield (
            f'learner.demonstrations = "{learner.demonstrations}" compares solutions with rollouts, and '
            f'learner.advantage = "{learner.advantage}" needs extra answers, which solutions do not have'
        )
    if not config.data.solution_column:
        yield (
            f'learner.demonstrations = "{learner.demonstrations}" needs data.solution_column, the column with a '
            "worked solution of each prompt"
        )


def teacher(config: Config, loss: Loss) -> Iterator[str]:
    learner, temperature = config.learner, config.sampling.temperature
    if not learner.teacher:
        if loss.needs_lesson or loss.taught:
            yield f'learner.loss = "{learner.loss}" needs learner.teacher, a model that scores the responses'
        return
    if type(loss) is not Loss and not (loss.needs_lesson or loss.taught):
        yield (
            f'learner.teacher = "{learner.teacher}" has no effect with learner.loss = "{learner.loss}"; the losses '
            "distill, distill_top_k and pg_top_k use it"
        )
    if isinstance(loss, PolicyGradientTopK) and config.sampling.truncates:
        yield (
            f'learner.loss = "{learner.loss}" normalises over the tokens of the teacher, and sampling.top_p, top_k '
            'or min_p over those of the sampler; expected learner.loss = "pg", or none of these keys'
        )
    served = learner.teacher.startswith(("http://", "https://"))
    if served and config.data.images:
        yield (
            f'learner.teacher = "{learner.teacher}" is a server, which gets no images; with data.images = true, '
            "expected a folder or a hub name"
        )
    if served and temperature != 1:
        yield (
            f"sampling.temperature = {temperature:g} must be 1 if learner.teacher is a server, which gives "
            "log-probs at that temperature only"
        )
