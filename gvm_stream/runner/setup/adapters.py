"""Decides what a 4-bit model needs, and whether engines get a LoRA adapter or merged weights."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config, step_budget
from gvm_stream.config.rules.engine import adapter_problem
from gvm_stream.models.quantization import trained_on
from gvm_stream.runner.gpus.fitting import LORA_RANK, changed
from gvm_stream.runner.gpus.placement import shortage
from gvm_stream.runner.gpus.rates import ADAPTER_SLOWDOWN
from gvm_stream.runner.gpus.timing import engine_seconds
from gvm_stream.runner.lengths import mean_length
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.stream.sizing.memory_needs import Shape, weight_bytes

MERGING_SPEED = 1e9
"""Assumed bytes per second at which merged weights go from GPU to GPU through their file."""
CPU_TOKENS = {"transformers": 4000, "vllm": 110}
"""Assumed number of generated tokens in which an adapter loses the time of a merged update on a CPU. Both times
grow with the size of the model; `benchmarks/speed/engine_costs.py` measures them."""


def decide_quantized(draft: Draft) -> None:
    """Give a 4-bit model an adapter, and an engine that can take it."""
    if draft.given("learner.lora_rank") and (quantization := trained_on(draft.config().model.source)[0]):
        draft.decide("model.quantization", quantization, "the adapter was trained on such a base model")
    if not draft.config().model.quantized:
        return
    draft.decide("learner.lora_rank", LORA_RANK, "4-bit weights are frozen, so an adapter is trained (QLoRA)")
    config = draft.config()
    free = config.producer.engine == "vllm" and not ("producer.engine" in draft.fixed or config.producer.engine_options)
    if free and (problem := adapter_problem(config)):
        draft.revise("producer.engine", "transformers", f"a 4-bit model needs adapters, and {_cause(problem)}")


def decide_updates(draft: Draft, shape: Shape, gpus: Sequence[Gpu]) -> None:
    draft.decide("learner.weights_dir", "auto", "published weights stay in shared memory if it has room")
    config = draft.config()
    if config.learner.lora_rank and "producer.weights" not in draft:
        draft.decide("producer.weights", *_updates(config, shape, gpus))


def _updates(config: Config, shape: Shape, gpus: Sequence[Gpu]) -> tuple[str, str]:
    """Return the value of `producer.weights` and its reason."""
    if config.model.quantized:
        return "adapter", "merging into 4 bits would round the update away"
    if problem := adapter_problem(config):
        return "file", f"merged weights in place of adapters: {_cause(problem)}"
    if config.producer.engine == "vllm-server":
        return "file", "merged weights, since servers take adapters only if they were started for it"
    if not _adapter_is_faster(config, shape, gpus):
        return "file", "merging is estimated to take less time than generating with a separate adapter adds"
    if gpus and shortage(changed(config, {"producer.weights": "adapter"}), gpus):
        return "file", "merged weights, since the engine has no room for a separate adapter"
    return "adapter", "merging is estimated to take more time than generating with a separate adapter adds"


def _adapter_is_faster(config: Config, shape: Shape, gpus: Sequence[Gpu]) -> bool:
    batches, producers = config.learner.publish_every, config.run.producers
    if gpus and config.producer.device != "cpu":
        added = ADAPTER_SLOWDOWN * batches * engine_seconds(config, shape, gpus[0], producers).gpu
        return added < weight_bytes(config, shape) / MERGING_SPEED
    tokens = step_budget(config.allocation) * mean_length(config.sampling.max_tokens)
    return batches * tokens / producers < CPU_TOKENS[config.producer.engine]


def _cause(problem: str) -> str:
    return problem.partition(";")[0]
