"""The time and the disk space that a run is calculated to take, and the setting that would shorten it most.

The time assumes the lengths of `lengths.py`, so no advice on `sampling.max_tokens` can rest on it. It includes
evaluations, but not start-up, rewards or tools. The disk space leaves out images and large data sets.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from gvm_stream.common.gpu_info import BFLOAT16, Gpu
from gvm_stream.config import UNLIMITED_STEPS, Config, step_budget
from gvm_stream.config.printing import toml_value
from gvm_stream.errors import GvmStreamError
from gvm_stream.models.files import small_files, text_settings
from gvm_stream.runner.display.terminal import size
from gvm_stream.runner.gpus.fitting import LORA_RANK, Keys, changed
from gvm_stream.runner.gpus.timing import BatchSeconds, batch_seconds, shares_gpus, trained_share
from gvm_stream.runner.gpus.updates import UpdateSeconds
from gvm_stream.runner.lengths import forecast_length
from gvm_stream.runner.setup.workload import CPU_SPEED, LEARNER_PASSES, MIN_BATCH_S
from gvm_stream.stream.sizing.disk_needs import run_bytes
from gvm_stream.stream.sizing.memory_needs import Shape, shape_of, trained_parameters
from gvm_stream.stream.sizing.weights_folder import SharedMemory, weights_root

NO_THINKING = "data.chat_template_kwargs.enable_thinking"
THINKING_FACTOR = 8
"""Assumed length of a response with thinking over that of one without."""
OPTIMIZER_TOKENS, DECODING_TOKENS, NEW_PROMPT_TOKENS = 200, 16, 24
"""On a CPU: the cost of an optimiser step and of a decoding step in forward tokens, and the assumed number of tokens
that a prompt does not share with others."""
OTHER_BYTES = 10 << 20
"""Assumed size of the journal, the prompts and the logs."""
WORTH_SAYING = 0.85
"""Share of the time below which a setting is named."""


class RunLength(NamedTuple):
    steps: int
    seconds: float
    bounded: bool
    """False if the number of batches is not known, so that the figures are those of a hundred."""

    @classmethod
    def of(cls, config: Config, shape: Shape, gpus: Sequence[Gpu], prompts: int = 0) -> RunLength:
        """`prompts` is the number of training prompts, if it is known."""
        run, rollouts = config.run, step_budget(config.allocation)
        batch_s, sampling_s = _on_gpus(config, shape, gpus) if gpus else _on_cpu(config, shape)
        ends = (
            run.steps * (run.steps < UNLIMITED_STEPS),
            run.epochs * prompts / config.allocation.prompts_per_step,
            run.expected_generated_tokens / (rollouts * forecast_length(config.sampling.max_tokens)),
            run.max_seconds / batch_s,
        )
        known = [end for end in ends if 0 < end < math.inf]
        steps = math.ceil(min(known, default=100))
        curve = (steps - 1) // (config.eval.every_steps or steps) * config.eval_samples(curve=True)
        samples = config.evaluates * (2 * (config.eval_samples() + config.evaluates_greedily_too) + curve)
        seconds = steps * batch_s + samples * config.eval.prompts / rollouts * sampling_s
        return cls(steps, min(seconds, run.max_seconds or math.inf), bool(known))


def forecast(config: Config, gpus: Sequence[Gpu], prompts: int = 0) -> list[str]:
    """Return the sentences with which a new run begins; none if the size of the model is not known."""
    try:
        return _sentences(config, gpus, prompts)
    except (GvmStreamError, OSError):  # the process that needs the model or the folder reports it
        return []


def _sentences(config: Config, gpus: Sequence[Gpu], prompts: int) -> list[str]:
    if not (shape := shape_of(config.model.source) if gpus else _rough_shape(config.model.source)):
        return []
    steps, seconds, bounded = RunLength.of(config, shape, gpus, prompts)
    disk = OTHER_BYTES + run_bytes(config, shape, steps, seconds, elsewhere=bool(weights_root(config, shape)))
    length = math.ceil(forecast_length(config.sampling.max_tokens))
    time = _rounded(seconds) + " per 100 batches" * (not bounded)
    first = f"Calculated, not measured: about {time} if responses average {length:,} tokens, and {size(disk)} of disk."
    folder = Path(config.run.dir).absolute()
    if disk > (free := shutil.disk_usage(next(filter(os.path.exists, (folder, *folder.parents)))).free):
        first += f" Only {size(free)} are free for run.dir."
    others = [
        (RunLength.of(changed(config, keys), shape, gpus, prompts), text) for text, keys in _shortcuts(config, gpus)
    ]
    shortest, setting = min(((one.seconds, text) for one, text in others), default=(seconds, ""))
    if shortest < WORTH_SAYING * seconds and _rounded(shortest) != _rounded(seconds):
        return [first, f"Apart from fewer run.steps, {setting} would shorten it most, to {_rounded(shortest)}."]
    return [first]


def _on_gpus(config: Config, shape: Shape, gpus: Sequence[Gpu]) -> tuple[float, float]:
    """Return the seconds of a batch with its weight update, and those of sampling it."""
    shared = shares_gpus(config, len(gpus))
    response = forecast_length(config.sampling.max_tokens)
    batch = BatchSeconds.of(config, shape, gpus[0], shared=shared, response=response)
    update = UpdateSeconds.of(config, shape, gpus[0], SharedMemory.here(), shared=shared)
    return update.added_to(batch.total, config), batch.sampling


def _on_cpu(config: Config, shape: Shape) -> tuple[float, float]:
    learner, cap, token_s = config.learner, config.sampling.max_tokens, shape.parameters / CPU_SPEED
    tokens = config.allocation.prompts_per_step * NEW_PROMPT_TOKENS + step_budget(config.allocation) * forecast_length(
        cap
    )
    sampling = (tokens / config.run.producers + DECODING_TOKENS * cap) * token_s / config.producer.threads
    passes = (LEARNER_PASSES + bool(learner.kl_coefficient)) * trained_share(config) * tokens * token_s
    steps = learner.mini_batches * OPTIMIZER_TOKENS * trained_parameters(config, shape) / CPU_SPEED
    return MIN_BATCH_S + batch_seconds(config, (passes + steps) / learner.threads, sampling), sampling


def _shortcuts(config: Config, gpus: Sequence[Gpu]) -> Iterator[tuple[str, Keys]]:
    """Yield settings in words, each with keys that have its effect on the time."""
    learner, cap = config.learner, config.sampling.max_tokens
    if _can_stop_thinking(config):
        yield f"{NO_THINKING} = false", {"sampling.max_tokens": math.ceil(cap / THINKING_FACTOR)}
    changes: list[Keys] = [{"learner.kl_coefficient": 0}, {"allocation.max_lag": config.allocation.max_lag or 1}]
    if not learner.lora_rank:
        changes.append({"learner.lora_rank": LORA_RANK})
    if (
        gpus
        and gpus[0].capability >= BFLOAT16
        and config.producer.engine == "transformers"
        and not config.model.quantized
    ):
        changes.append({"producer.engine": "vllm"})
    for keys in changes:
        ((key, value),) = keys.items()
        yield f"{key} = {toml_value(value)}", keys


def _can_stop_thinking(config: Config) -> bool:
    """The files are searched first, since importing a tokenizer takes seconds."""
    files = [small_files(config.model.source) / name for name in ("chat_template.jinja", "tokenizer_config.json")]
    mentioned = any(file.is_file() and b"enable_thinking" in file.read_bytes() for file in files)
    if config.data.format != "chat" or not (mentioned or config.data.chat_template):
        return False
    from gvm_stream.models.tokens import load_tokenizer
    from gvm_stream.tasks.data.chat_template import PromptEncoder

    tokenizer = load_tokenizer(config.model.source, chat_template=config.data.chat_template)
    switchable = "enable_thinking" in str(tokenizer.chat_template)
    return switchable and PromptEncoder(tokenizer, config.data, source=config.model.source).thinks()


def _rough_shape(source: str) -> Shape | None:
    """Return the shape of a model like Llama with the sizes in config.json. The exact one needs torch."""
    sizes = {key: value for key, value in text_settings(source).items() if type(value) is int}
    hidden, layers = sizes.get("hidden_size", sizes.get("n_embd")), sizes.get("num_hidden_layers", sizes.get("n_layer"))
    if not (hidden and layers and (vocabulary := sizes.get("vocab_size"))):
        return None
    heads, tied = sizes.get("num_attention_heads") or 1, bool(text_settings(source).get("tie_word_embeddings", True))
    keys, width = (
        2 * hidden * sizes.get("num_key_value_heads", heads) // heads,
        sizes.get("intermediate_size", 3 * hidden),
    )
    parameters = hidden * (layers * (2 * hidden + keys + 3 * width) + (2 - tied) * vocabulary)
    return Shape(parameters, layers, hidden, width, keys, vocabulary, tied, heads)


def _rounded(seconds: float) -> str:
    """Return a time with two significant digits, and at least a minute."""
    number, unit = (seconds / 3600, "hour") if seconds >= 5400 else (max(1, round(seconds / 60)), "minute")
    return f"{float(f'{number:.2g}'):,g} {unit}{'s' * (number != 1)}"
