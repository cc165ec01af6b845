"""Upper limits of the keys that size something, such as a batch, a buffer or a number of processes.

They lie far above real runs, and stop a slip of the finger before it fills the memory. They are no bounds of the
sections, because a stored run opens with the values that it has.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from gvm_stream.config import AllocationSection, step_budget
from gvm_stream.config.printing import toml_value
from gvm_stream.errors import ConfigError

PROCESSES = 1024
TOKENS = 1 << 24
TASKS = 10_000_000
SAMPLES = 1 << 14
MEMORY_MIB = 1 << 24
SECONDS = 1_000_000_000
"""The timers of the system overflow a little above this."""
BATCH_ROLLOUTS = 10_000_000

LARGEST = {
    "run.producers": PROCESSES,
    "data.max_prompt_tokens": TOKENS,
    "data.reasoning_gym.size": TASKS,
    "data.reasoning_gym.heldout_size": TASKS,
    "environment.size": TASKS,
    "environment.processes": PROCESSES,
    "environment.max_in_flight": 1_000_000,
    "sampling.max_tokens": TOKENS,
    "allocation.prompts_per_step": 1_000_000,
    "allocation.max_lag": 10_000,
    "allocation.rounds_ahead": 10_000,
    "stream.max_message_mib": MEMORY_MIB,
    "producer.slots": 1_000_000,
    "producer.threads": PROCESSES,
    "verifier.workers": PROCESSES,
    "verifier.timeout_s": SECONDS,
    "verifier.memory_mib": MEMORY_MIB,
    "verifier.numeric.significant_digits": 1000,
    "verifier.code.cpu_s": SECONDS,
    "verifier.code.wall_s": SECONDS,
    "verifier.code.memory_mib": MEMORY_MIB,
    "verifier.code.output_kib": 1 << 22,
    "learner.teacher_top_k": 1_000_000,
    "learner.mini_batches": 100_000,
    "learner.lora_rank": 1 << 14,
    "learner.threads": PROCESSES,
    "learner.advantage_options.samples": SAMPLES,
    "learner.advantage_options.answer_tokens": TOKENS,
    "eval.samples": SAMPLES,
    "eval.curve_samples": SAMPLES,
    "eval.max_tokens": TOKENS,
}


def check_sizes(values: Mapping[str, object], place: Callable[[str], str]) -> None:
    """Raise ConfigError if one of these dotted keys is above its limit. `place` says where a key stands."""
    for key, largest in LARGEST.items():
        value = values.get(key)
        if isinstance(value, int | float) and value > largest:
            raise ConfigError(f"{key} = {toml_value(value)} {place(key)}: expected at most {largest:,}")


def check_batch_size(allocation: AllocationSection, source: str) -> None:
    if step_budget(allocation) > BATCH_ROLLOUTS:
        raise ConfigError(
            f"{source}: allocation.prompts_per_step = {allocation.prompts_per_step} with allocation."
            f"rollouts_per_prompt = {allocation.rollouts_per_prompt:g} makes batches of {step_budget(allocation):,} "
            f"rollouts; expected at most {BATCH_ROLLOUTS:,}"
        )
