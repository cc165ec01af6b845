"""Rules about the length of a run, its evaluations and its heartbeats."""

from __future__ import annotations

from collections.abc import Iterator

from gvm_stream.config import UNLIMITED_STEPS, VLLM_TEMPERATURES, Config, EvalSection


def evaluation(config: Config) -> Iterator[str]:
    own, plain, (low, high) = config.eval, EvalSection(), VLLM_TEMPERATURES
    for key in ("top_p", "samples", "curve_samples") if own.temperature == 0 else ():
        if getattr(own, key) not in (1, getattr(plain, key)):
            yield (
                f"eval.{key} = {getattr(own, key):g} must be 1 with eval.temperature = 0: there is only one greedy "
                "response to a prompt"
            )
    if (
        config.producer.uses_vllm
        and own.temperature != "auto"
        and own.temperature
        and not low <= own.temperature <= high
    ):
        yield f"eval.temperature = {own.temperature:g} must be 0 or lie between {low:g} and {high:g} for vLLM"
    if config.run.target_accuracy and not config.evaluates:
        yield (
            f"run.target_accuracy = {config.run.target_accuracy:g} needs held-out prompts, and data.heldout_share = 0 "
            "means none; expected data.heldout, or another budget"
        )
    if config.run.target_accuracy and not own.every_steps:
        yield (
            f"run.target_accuracy = {config.run.target_accuracy:g} needs evaluations during training, and "
            "eval.every_steps = 0 means none; expected 1 or more"
        )


def length(config: Config) -> Iterator[str]:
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
            yield (
                f"{setting} needs run.steps, run.epochs, run.max_generated_tokens or run.max_seconds, which say "
                "how long the run is"
            )


def heartbeat(config: Config) -> Iterator[str]:
    if config.stream.silence_s < 3 * config.stream.heartbeat_s:
        yield (
            f"stream.silence_s = {config.stream.silence_s:g} must be at least three times stream.heartbeat_s = "
            f"{config.stream.heartbeat_s:g}"
        )
