"""The keys of the [producer] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta

from gvm_stream.config.learner import DEVICE
from gvm_stream.config.section import Section


class ProducerSection(Section, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    engine: Annotated[str, Meta(pattern="^(transformers|vllm|vllm-server|.+:.+)$")] = "transformers"
    """Inference engine: transformers, vLLM in the producer's process, external `vllm serve` processes, or a class of
    your own as module:Class. If a file names none, each host takes vLLM where that is installed and faster."""
    engine_options: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)
    """Further arguments of vLLM's `EngineArgs`, or of an engine as module:Class."""
    servers: tuple[str, ...] = ()
    """URLs of the servers, http://HOST:PORT, for engine "vllm-server". If they were started with --api-key, the
    environment variable VLLM_API_KEY of the producer must hold the key."""
    weights: Literal["file", "nccl", "adapter"] = "file"
    """How weights reach the engine. `file`: from the learner's file, which is memory-mapped if the producer sees it and
    fetched over ZeroMQ otherwise. An engine on the learner's GPU takes most versions from that GPU's memory instead.
    `nccl`: by vLLM's NCCL transfer from the learner's GPU, at `stream.nccl_address`. `adapter`: always from a file,
    which has only the LoRA adapter, and which the engine loads beside its base model. The file of a quantised model is
    always the adapter."""
    weights_cache: str = ""
    """Folder in which the producers of a host share the weights that they fetch from `stream.weights_address`; it needs
    room for three versions. It also holds the base model that they quantise. Empty: the folder for temporary files."""
    slots: Annotated[int, Meta(ge=1)] = 256
    """Largest number of rollouts that a producer generates at the same time."""
    device: Annotated[str, Meta(pattern=DEVICE)] = "auto"
    """torch device of the engine. auto: a GPU if there is one."""
    threads: Annotated[int, Meta(ge=1)] = 1
    """Number of torch threads of the engine on a CPU."""
    kv_policy: Literal["recompute", "keep"] = "recompute"
    """Whether the key-value cache of running rollouts is recomputed or kept after a weight update."""
    canary_tolerance: Annotated[float, Meta(ge=0)] = 0.0
    """Largest accepted mean difference, in nats, between the engine's and the learner's log-probs of the canary, a
    short text that is checked after every weight update. Above it, the producer takes no work. 0 follows the model's
    measured rounding: twice that with bfloat16, at least 0.1; twice with float16, at least 0.025; five times with
    float32, at least 0.001; twice with float32 if the learner runs on a GPU, at least 0.02."""
    self_test: bool = True
    """Before taking work, compare the engine's log-probs at three temperatures with the learner's forward pass, and
    refuse to run if they differ. It takes one pass over 250 tokens on the CPU, with up to 32 cores."""

    @property
    def may_use_gpu(self) -> bool:
        """Whether the engine computes on a GPU of the producer's host, if there is one."""
        return self.engine == "vllm" or (not self.uses_vllm and self.device != "cpu")

    @property
    def uses_vllm(self) -> bool:
        return self.engine in ("vllm", "vllm-server")
