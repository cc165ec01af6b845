"""The keys of the [producer] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta

from gvm_stream.config.learner import DEVICE
from gvm_stream.config.section import Section


class ProducerSection(Section, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    engine: Annotated[
        str,
        Meta(
            pattern="^(transformers|vllm|vllm-server|.+:.+)$",
            description="Inference engine: transformers, vLLM in the producer's process, external `vllm serve` "
            "processes, or a class of your own as module:Class. If a file names none, each host takes vLLM where "
            "that is installed and faster.",
        ),
    ] = "transformers"
    engine_options: Annotated[
        dict[str, Any], Meta(description="Further arguments of vLLM's `EngineArgs`, or of an engine as module:Class.")
    ] = {}  # noqa: RUF012 (msgspec copies it)
    servers: Annotated[
        tuple[str, ...],
        Meta(
            description='URLs of the servers, http://HOST:PORT, for engine "vllm-server". If they were started with '
            "--api-key, the environment variable VLLM_API_KEY of the producer must hold the key."
        ),
    ] = ()
    weights: Annotated[
        Literal["file", "nccl", "adapter"],
        Meta(
            description="How weights reach the engine. `file`: from the learner's file, which is memory-mapped if the "
            "producer sees it and fetched over ZeroMQ otherwise. `nccl`: by vLLM's NCCL transfer from the learner's "
            "GPU, at `stream.nccl_address`. `adapter`: as `file`, but the file has only the LoRA adapter, which the "
            "engine loads beside its base model. The file of a quantised model is always the adapter."
        ),
    ] = "file"
    weights_cache: Annotated[
        str,
        Meta(
            description="Folder in which the producers of a host share the weights that they fetch from "
            "`stream.weights_address`; it needs room for three versions. It also holds the base model that they "
            "quantise. Empty: the folder for temporary files."
        ),
    ] = ""
    slots: Annotated[
        int, Meta(ge=1, description="Largest number of rollouts that a producer generates at the same time.")
    ] = 256
    device: Annotated[
        str, Meta(pattern=DEVICE, description="torch device of the engine. auto: a GPU if there is one.")
    ] = "cpu"
    threads: Annotated[int, Meta(ge=1, description="Number of torch threads of the engine on a CPU.")] = 1
    kv_policy: Annotated[
        Literal["recompute", "keep"],
        Meta(
            description="Whether the key-value cache of running rollouts is recomputed or kept after a weight update."
        ),
    ] = "recompute"
    canary_tolerance: Annotated[
        float,
        Meta(
            ge=0,
            description="Largest accepted mean difference, in nats, between the engine's and the learner's log-probs "
            "of the canary, a short text that is checked after every weight update. Above it, the producer takes no "
            "work. 0 follows the model's measured rounding: twice that with bfloat16, at least 0.1; twice with "
            "float16, at least 0.025; five times with float32, at least 0.001; "
            "twice with float32 if the learner runs on a GPU, at least 0.02.",
        ),
    ] = 0.0
    self_test: Annotated[
        bool,
        Meta(
            description="Before taking work, compare the engine's log-probs at three temperatures with the learner's "
            "forward pass, and refuse to run if they differ. It takes one pass over 250 tokens on the CPU."
        ),
    ] = True

    @property
    def may_use_gpu(self) -> bool:
        """Whether the engine computes on a GPU of the producer's host, if there is one."""
        return self.engine == "vllm" or (not self.uses_vllm and self.device != "cpu")

    @property
    def uses_vllm(self) -> bool:
        return self.engine in ("vllm", "vllm-server")
