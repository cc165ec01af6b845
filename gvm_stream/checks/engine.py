"""Whether the engine can take adapters, hold a quantised model, and say which tokens it has kept."""

from __future__ import annotations

import math
from importlib.util import find_spec

from gvm_stream.config import Config
from gvm_stream.config.sampling import max_kept
from gvm_stream.config.stream import REPORT_BYTES
from gvm_stream.errors import ConfigError
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.files import ADAPTER, base_of, read_settings
from gvm_stream.models.quantization import stored_quantization

VLLM_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
"""Values of vLLM's `max_lora_rank`."""
VLLM_FAMILIES = ("llama", "mistral", "qwen2", "qwen3", "qwen3_5", "gemma2", "gemma3", "gemma3_text", "granite")
"""Types of models whose adapters in vLLM are tested against peft. vLLM leaves out, without a word, the factors
for which it finds no layer."""


def check_engine(config: Config) -> None:
    """Raise ConfigError if the engine cannot do what `config` asks of it."""
    if config.sends_adapters and (problem := adapter_problem(config)):
        quantized = config.model.quantized
        what = f"a model in 4 bits ({quantized})" if quantized else 'producer.weights = "adapter"'
        raise ConfigError(f"{what} needs an engine that takes adapters, and {problem}")
    if config.sampling.truncates and (problem := _truncation_problem(config)):
        raise ConfigError(problem)


def adapter_problem(config: Config) -> str:
    """Return why the engine cannot take adapters beside this base model, and what would work; empty if it can."""
    producer = config.producer
    if not config.learner.lora_rank:
        return "learner.lora_rank = 0 trains none; expected a rank such as 16"
    if config.stream.nccl_address:
        return 'NCCL sends whole weights; expected producer.weights = "adapter" without stream.nccl_address'
    if ":" in producer.engine:
        return f'producer.engine = "{producer.engine}" gets whole weights; expected one of the built-in engines'
    if producer.uses_vllm and (problem := _vllm_problem(config) or _quantization_problem(config)):
        merged = "" if config.model.quantized else ' or producer.weights = "file"'
        return f'{problem}; producer.engine = "transformers"{merged} works'
    return ""


def vllm_holds_4_bits(dtype: str) -> bool:
    return has_16_bits(dtype) and find_spec("vllm_bnb_plugin") is not None


def _vllm_problem(config: Config) -> str:
    learner, source = config.learner, config.model.source
    family = read_settings(base_of(source), "config.json").get("model_type")
    if family and family not in VLLM_FAMILIES:
        return f"vLLM is not known to apply them rightly to a model of the type {family}"
    if learner.train_vision_encoder:
        return "vLLM leaves out those of learner.train_vision_encoder = true"
    if learner.lora_rank > VLLM_RANKS[-1]:
        return f"learner.lora_rank = {learner.lora_rank} is above vLLM's limit of {VLLM_RANKS[-1]}"
    if (start := read_settings(source, ADAPTER).get("init_lora_weights", True)) not in (True, False, "gaussian", "eva"):
        return f"vLLM does not load one with init_lora_weights = {start!r}"
    if _vllm_on_gpu(config) and config.model.dtype == "float32":
        return 'vLLM has no GPU kernels for them with model.dtype = "float32"'
    if taken := sorted(config.producer.engine_options.keys() & {"enable_lora", "quantization", "load_format"}):
        return f"producer.engine_options.{taken[0]} would change how vLLM loads them or their base model"
    return ""


def _quantization_problem(config: Config) -> str:
    model, producer = config.model, config.producer
    if not model.quantized:
        return ""
    if producer.engine == "vllm-server" and model.quantized != "nf4-double" and not stored_quantization(model.source):
        return 'a server has the same base only with model.quantization = "nf4-double" or a 4-bit checkpoint'
    if _vllm_on_gpu(config) and not vllm_holds_4_bits(model.dtype):
        return "vLLM holds 4 bits only after `pip install vllm-bnb-plugin`"
    if (size := producer.engine_options.get("tensor_parallel_size", 1)) != 1:
        return f"vLLM cannot split 4-bit weights by producer.engine_options.tensor_parallel_size = {size}"
    return ""


def _vllm_on_gpu(config: Config) -> bool:
    return config.producer.engine == "vllm" and config.producer.device != "cpu"


def kept_message_mib(config: Config) -> int:
    """Return the size in MiB of the largest message with a group's kept tokens; 0 if sampling is not truncated."""
    sampling = config.sampling.effective
    group_bytes = 4 * (3 + max_kept(sampling.top_k)) * sampling.max_tokens * config.allocation.usual_group
    return math.ceil((group_bytes + REPORT_BYTES) / 2**20) if config.sampling.truncates else 0


def _truncation_problem(config: Config) -> str:
    engine, sampling, limit = config.producer.engine, config.sampling.effective, config.stream.max_message_mib
    if ":" in engine:
        return (
            f'producer.engine = "{engine}" does not say which tokens sampling.top_p, top_k and min_p keep; expected '
            "one of the built-in engines, or none of these keys"
        )
    if (needed := kept_message_mib(config)) > limit:
        return (
            f"stream.max_message_mib = {limit} is too small for a group with {sampling.top_k} kept tokens at each of "
            f"sampling.max_tokens = {sampling.max_tokens} positions; expected {needed}, or a smaller sampling.top_k"
        )
    return ""
