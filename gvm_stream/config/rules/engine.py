"""Rules about the engine: how it is reached, whether it takes adapters, and whether it says which tokens it kept."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from typing import Any

from gvm_stream.config import VLLM_TEMPERATURES, Config
from gvm_stream.config.sampling import max_kept
from gvm_stream.config.stream import REPORT_BYTES
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.files import ADAPTER, base_of, read_settings, text_settings
from gvm_stream.models.quantization import stored_quantization

VLLM_ARGUMENTS = {
    *("model", "dtype", "seed", "max_num_seqs", "max_model_len", "scheduling_policy", "generation_config"),
    *("logprobs_mode", "enable_prefix_caching", "skip_tokenizer_init", "weight_transfer_config"),
}
"""Arguments of vLLM that gvm-stream sets itself."""
VLLM_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
"""Values of vLLM's `max_lora_rank`."""
VLLM_FAMILIES = ("llama", "mistral", "qwen2", "qwen3", "qwen3_5", "gemma2", "gemma3", "gemma3_text", "granite")
"""Types of models whose adapters in vLLM are tested against peft. vLLM leaves out, without a word, the factors
for which it finds no layer."""


def connection(config: Config) -> Iterator[str]:
    """The options, the servers and the way of the weights must be those of the engine."""
    producer = config.producer
    if producer.engine_options and producer.engine != "vllm" and ":" not in producer.engine:
        yield f'producer.engine_options are for producer.engine = "vllm", not "{producer.engine}"'
    if bool(producer.servers) != (producer.engine == "vllm-server"):
        yield (
            f"producer.servers = {list(producer.servers)} must name servers with producer.engine = "
            f'"vllm-server", and only then; producer.engine is "{producer.engine}"'
        )
    low, high = VLLM_TEMPERATURES
    if producer.uses_vllm and not low <= config.sampling.temperature <= high:
        yield (
            f"sampling.temperature = {config.sampling.temperature:g} must lie between {low:g} and {high:g}: vLLM "
            f'(producer.engine = "{producer.engine}") samples at no other'
        )
    for url in producer.servers:
        if not url.startswith(("http://", "https://")):
            yield f'producer.servers has "{url}", expected http://HOST:PORT or https://HOST:PORT'
    if producer.weights == "nccl":
        if not producer.uses_vllm:
            yield f'producer.weights = "nccl" is for vLLM; producer.engine is "{producer.engine}"'
        if not config.stream.nccl_address:
            yield 'producer.weights = "nccl" needs stream.nccl_address, where the learner listens'


def nccl(config: Config) -> Iterator[str]:
    if config.stream.nccl_address and not _has_nccl(config.learner.device):
        yield (
            f'stream.nccl_address = "{config.stream.nccl_address}" needs a GPU at the learner; learner.device is '
            f'"{config.learner.device}"'
        )


def _has_nccl(device: str) -> bool:
    return device.startswith("cuda")


def vllm_options(options: Mapping[str, Any]) -> Iterator[str]:
    if taken := sorted(VLLM_ARGUMENTS & options.keys()):
        yield f"producer.engine_options.{taken[0]} cannot be set: gvm-stream does"
    overrides = options.get("hf_overrides", {})
    if not isinstance(overrides, dict):
        yield f"producer.engine_options.hf_overrides = {overrides!r}: expected a table"
    if "rope_" in str(overrides):
        yield (
            f"producer.engine_options.hf_overrides = {overrides} would change the positions for vLLM and not for the "
            "learner; write them into the config.json of model.path"
        )


def linear_attention(config: Config) -> Iterator[str]:
    if config.producer.uses_vllm and config.model.dtype == "float32" and needs_bfloat16_on_vllm(config.model.source):
        yield (
            f'model.dtype = "float32" is incompatible with producer.engine = "{config.producer.engine}" for '
            f'model.path = {config.model.path!r}: vLLM computes its linear attention in "bfloat16" only'
        )


def needs_bfloat16_on_vllm(source: str) -> bool:
    return "linear_key_head_dim" in text_settings(source)


def adapters(config: Config) -> Iterator[str]:
    if config.sends_adapters and (problem := adapter_problem(config)):
        quantized = config.model.quantized
        what = f"a model in 4 bits ({quantized})" if quantized else 'producer.weights = "adapter"'
        yield f"{what} needs an engine that takes adapters, and {problem}"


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


def kept_tokens(config: Config) -> Iterator[str]:
    """If sampling is truncated, the engine must report the tokens that it has kept, and a message must hold them."""
    if not config.sampling.truncates:
        return
    engine, sampling, limit = config.producer.engine, config.sampling.effective, config.stream.max_message_mib
    if ":" in engine:
        yield (
            f'producer.engine = "{engine}" does not say which tokens sampling.top_p, top_k and min_p keep; expected '
            "one of the built-in engines, or none of these keys"
        )
    if (needed := kept_message_mib(config)) > limit:
        yield (
            f"stream.max_message_mib = {limit} is too small for a group with {sampling.top_k} kept tokens at each of "
            f"sampling.max_tokens = {sampling.max_tokens} positions; expected {needed}, or a smaller sampling.top_k"
        )


def kept_message_mib(config: Config) -> int:
    """Return the size in MiB of the largest message with a group's kept tokens; 0 if sampling is not truncated."""
    sampling = config.sampling.effective
    group_bytes = 4 * (3 + max_kept(sampling.top_k)) * sampling.max_tokens * config.allocation.usual_group
    return math.ceil((group_bytes + REPORT_BYTES) / 2**20) if config.sampling.truncates else 0
