"""The keys that conflict, checked whenever a `Config` is made. No model and no code of the user is read."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gvm_stream.config.data import data_problem
from gvm_stream.config.environment import tools_problem
from gvm_stream.config.eval import EvalSection
from gvm_stream.config.rollout_cost import max_cost
from gvm_stream.config.run import UNLIMITED_STEPS
from gvm_stream.config.sampling import VLLM_TEMPERATURES
from gvm_stream.config.variance_target import check_target
from gvm_stream.config.verifier import (
    reward_problem,
    used_kinds,
    verifier_problem,
)

if TYPE_CHECKING:
    from gvm_stream.config import Config
    from gvm_stream.estimators.base import Advantage


def check_config(config: Config) -> None:
    """Raise ValueError for the first keys that conflict."""
    _check_learner(config)
    check_target(config)
    from gvm_stream.config.method_rules import built_in_estimators, check_methods  # imports numpy

    advantage, loss = built_in_estimators(config.learner)
    check_methods(config, advantage, loss)
    _check_allocation(config, advantage)
    _check_engine(config)
    _check_evaluation(config)
    _check_length(config)
    if config.stream.silence_s < 3 * config.stream.heartbeat_s:
        raise ValueError(
            f"stream.silence_s = {config.stream.silence_s:g} must be at least three times stream.heartbeat_s = "
            f"{config.stream.heartbeat_s:g}"
        )
    if config.environment.multi_turn:
        _check_environment(config)
    if not config.environment.id and (problem := data_problem(config.data)):
        raise ValueError(problem)
    _check_verifier(config)


def _check_verifier(config: Config) -> None:
    if problem := verifier_problem(config.verifier, used_kinds(config.verifier)):
        raise ValueError(problem)
    if "agent" in used_kinds(config.verifier) and not config.environment.agent:
        raise ValueError('the verifier "agent" is the reward that an agent returns; expected environment.agent with it')
    sets = (*config.data.train_sets.values(), *config.data.heldout_sets.values())
    other_parts = bool(config.environment.id or config.data.verifier_column or any(one.verifier for one in sets))
    if problem := reward_problem(config.verifier, other_parts=other_parts):
        raise ValueError(problem)
    if "code" in used_kinds(config.verifier) and config.verifier.code.wall_s >= config.verifier.timeout_s:
        raise ValueError(
            f"verifier.code.wall_s = {config.verifier.code.wall_s:g} must be below verifier.timeout_s = "
            f"{config.verifier.timeout_s:g}: a slow program would be Unscorable, not wrong"
        )
    overlong = config.verifier.overlong
    for key, max_tokens in (("sampling", config.sampling.max_tokens), ("eval", config.eval_sampling.max_tokens)):
        if overlong.mode == "penalty" and overlong.buffer_tokens > max_tokens:
            raise ValueError(
                f"verifier.overlong.buffer_tokens = {overlong.buffer_tokens} must not be above {key}.max_tokens = "
                f"{max_tokens}"
            )


def _check_evaluation(config: Config) -> None:
    own, plain, (low, high) = config.eval, EvalSection(), VLLM_TEMPERATURES
    for key in ("top_p", "samples", "curve_samples") if own.temperature == 0 else ():
        if getattr(own, key) not in (1, getattr(plain, key)):
            raise ValueError(
                f"eval.{key} = {getattr(own, key):g} must be 1 with eval.temperature = 0: there is only one greedy "
                "response to a prompt"
            )
    if (
        config.producer.uses_vllm
        and own.temperature != "auto"
        and own.temperature
        and not low <= own.temperature <= high
    ):
        raise ValueError(
            f"eval.temperature = {own.temperature:g} must be 0 or lie between {low:g} and {high:g} for vLLM"
        )
    if config.run.target_accuracy and not config.evaluates:
        raise ValueError(
            f"run.target_accuracy = {config.run.target_accuracy:g} needs held-out prompts, and data.heldout_share = 0 "
            "means none; expected data.heldout, or another budget"
        )
    if config.run.target_accuracy and not own.every_steps:
        raise ValueError(
            f"run.target_accuracy = {config.run.target_accuracy:g} needs evaluations during training, and "
            "eval.every_steps = 0 means none; expected 1 or more"
        )


def _check_length(config: Config) -> None:
    run, learner, allocation = config.run, config.learner, config.allocation
    budgets = run.max_generated_tokens, run.max_total_tokens, run.max_seconds, run.epochs
    if run.steps != UNLIMITED_STEPS or any(budgets):
        return
    for setting, needs_length in (
        (f'learner.schedule = "{learner.schedule}"', learner.schedule != "constant"),
        (f"learner.warmup_steps = {learner.warmup_steps:g}", 0 < learner.warmup_steps < 1),
        (
            'allocation.policy = "vi_curl"',
            allocation.policy == "vi_curl" and "full_after" not in allocation.options,
        ),
    ):
        if needs_length:
            raise ValueError(
                f"{setting} needs run.steps, run.epochs, run.max_generated_tokens or run.max_seconds, which say "
                "how long the run is"
            )


def _check_environment(config: Config) -> None:
    environment, data = config.environment, config.data
    if problem := tools_problem(environment, data):
        raise ValueError(problem)
    if config.sampling.stops:
        raise ValueError(
            f"sampling.stop = {[*config.sampling.stops]} is for plain prompts; expected none with tools, an agent or "
            "an environment, of which the last two pass `stop` with their requests"
        )
    for key in ("train", "heldout", "train_sets", "heldout_sets", "solution_column"):
        if environment.id and getattr(data, key):
            raise ValueError(
                f'data.{key} and environment.id = "{environment.id}" exclude each other: an environment brings its '
                "own tasks"
            )
    if environment.timeout_s >= config.stream.progress_s:
        raise ValueError(
            f"environment.timeout_s = {environment.timeout_s:g} must be below stream.progress_s = "
            f"{config.stream.progress_s:g}, after which a rollout without a new token counts as lost"
        )


def _check_engine(config: Config) -> None:
    producer = config.producer
    if producer.engine_options and producer.engine != "vllm" and ":" not in producer.engine:
        raise ValueError(f'producer.engine_options are for producer.engine = "vllm", not "{producer.engine}"')
    if bool(producer.servers) != (producer.engine == "vllm-server"):
        raise ValueError(
            f"producer.servers = {list(producer.servers)} must name servers with producer.engine = "
            f'"vllm-server", and only then; producer.engine is "{producer.engine}"'
        )
    low, high = VLLM_TEMPERATURES
    if producer.uses_vllm and not low <= config.sampling.temperature <= high:
        raise ValueError(
            f"sampling.temperature = {config.sampling.temperature:g} must lie between {low:g} and {high:g}: vLLM "
            f'(producer.engine = "{producer.engine}") samples at no other'
        )
    for url in producer.servers:
        if not url.startswith(("http://", "https://")):
            raise ValueError(f'producer.servers has "{url}", expected http://HOST:PORT or https://HOST:PORT')
    if producer.weights == "nccl":
        if not producer.uses_vllm:
            raise ValueError(f'producer.weights = "nccl" is for vLLM; producer.engine is "{producer.engine}"')
        if not config.stream.nccl_address:
            raise ValueError('producer.weights = "nccl" needs stream.nccl_address, where the learner listens')
    if "learner.device" not in config.by_host:  # or else the learner checks it, on its own host
        config.check_nccl()


def _check_learner(config: Config) -> None:
    learner = config.learner
    if not all(0 <= beta < 1 for beta in learner.betas):
        raise ValueError(f"learner.betas = {list(learner.betas)} must hold two numbers from 0 to below 1")
    if learner.keep_checkpoints == 1:
        raise ValueError("learner.keep_checkpoints = 1 must be at least 2, in case the last is damaged, or 0 for all")
    if learner.publish_every > config.allocation.max_lag + 1:
        raise ValueError(
            f"learner.publish_every = {learner.publish_every} must be at most allocation.max_lag + 1 = "
            f"{config.allocation.max_lag + 1}: no batch could be sampled by weights that are new enough"
        )


def _check_allocation(config: Config, advantage: Advantage) -> None:
    a = config.allocation
    if not a.min_rollouts <= a.rollouts_per_prompt <= a.max_rollouts:
        raise ValueError(
            f"allocation.rollouts_per_prompt = {a.rollouts_per_prompt:g} must lie between "
            f"allocation.min_rollouts = {a.min_rollouts} and allocation.max_rollouts = {a.max_rollouts}"
        )
    if min(a.prior) <= 0:
        raise ValueError(f"allocation.prior = {list(a.prior)} must hold two numbers above 0")
    if ":" not in a.policy:  # reading a configuration imports no code of the user
        length = config.sampling.max_tokens
        config.check_policy(max_cost(config, sum(advantage.extra_answers(length).token_limits(length))))
    config.check_estimator(single=advantage.single or ":" in config.learner.advantage)
