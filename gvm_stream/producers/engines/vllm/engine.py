"""vLLM in this process, as an `Engine`.

vLLM's scheduler and model run inside `step`, in the thread that calls it, and every token is recorded here as soon as
it is sampled. The policy version of every token, and the tokens of an aborted request, are therefore known exactly.
Generation pauses for a weight update because `step` is not called meanwhile.

On a GPU, vLLM schedules asynchronously: `step` starts one step of the model and returns the tokens of the one before,
so that the host's work overlaps with the GPU's. A weight update first finishes the step that is in flight.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import torch
from vllm import EngineArgs, LLMEngine, SamplingParams
from vllm.config.weight_transfer import WeightTransferConfig
from vllm.lora.request import LoRARequest
from vllm.multimodal import inputs as multimodal
from vllm.sampling_params import RequestOutputKind
from vllm.usage.usage_lib import UsageContext
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine import EngineCoreOutput, EngineCoreRequest, FinishReason
from vllm.v1.engine.core_client import InprocClient
from vllm.v1.request import Request as VllmRequest

from gvm_stream.common.gpu_info import BFLOAT16, visible_gpus
from gvm_stream.config import VLLM_TEMPERATURES, StreamSection
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.engine import VLLM_RANKS, vllm_options
from gvm_stream.errors import ConfigError, DataError, ModelError, WeightsError
from gvm_stream.models.dtypes import runs_in_float16
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, EngineLoad, Float32, Int32, Request
from gvm_stream.producers.engines.prefill_budget import step_tokens
from gvm_stream.producers.engines.requests import QueuedEngine, completion_of, without_tokens
from gvm_stream.producers.engines.vllm.arguments import model_arguments
from gvm_stream.producers.engines.vllm.base_model import base_for_vllm
from gvm_stream.producers.engines.vllm.kept import kept_of, wanted_logprobs
from gvm_stream.producers.engines.vllm.listeners import confine_listeners
from gvm_stream.producers.engines.vllm.pixels import (
    PIXEL_FIELDS,
    Placeholder,
    VllmPrompt,
    VllmPrompts,
    max_model_len,
    tile_size,
)
from gvm_stream.stream.protocol.weight_messages import CallName
from gvm_stream.stream.sizing.memory_needs import PREFILL_OPTION, VLLM_SHARE
from gvm_stream.stream.weights.adapter_file import AdapterHeader, as_folder, read_header
from gvm_stream.stream.weights.causal_lm import Shapes, check_weights_file, expected_shapes
from gvm_stream.stream.weights.nccl_receiver import NcclWeights
from gvm_stream.stream.weights.vllm_transfer import BACKEND, STILL_LOADED, register

ON_CPU = {"enforce_eager": True, "kv_cache_memory_bytes": 1 << 30, "block_size": 32}
"""Default arguments of `EngineArgs` on a machine without a GPU. Compilation takes minutes there, the cache would take
most of the memory, and prefixes of less than 128 tokens would not be shared."""
CPU_IMAGE_TOKENS = 64
"""Number of image tokens that a CPU encodes in one step, unless a single tile or image has more."""
LORA = LoRARequest("gvm-stream", 1, "/dev/null")
"""The adapter of all requests. Updates replace it in place, so that they reach running requests. Being the only one, it
is never evicted, and this path is never read."""


@dataclass
class Sampled:
    """A request in vLLM, with the tokens that it has so far."""

    request: Request
    key: str
    """Id of the request in vLLM. It differs from the rollout id, which may be submitted again before vLLM has forgotten
    its last attempt."""
    prompt: VllmPrompt
    tokens: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[tuple[int, int]] = field(default_factory=list)
    """Tuples (policy version, index of the first token sampled with it)."""
    scheduled: VllmRequest | None = None
    """The request object in vLLM's scheduler."""
    put_back: int = 0
    """Number of times that a weight update, and not a lack of memory, has preempted the request."""
    alternatives: int = 0
    """`wanted_logprobs`, which is 0 unless sampling is truncated."""
    kept: list[Int32] = field(default_factory=list)

    @property
    def preemptions(self) -> int:
        return 0 if self.scheduled is None else self.scheduled.num_preemptions - self.put_back

    def complete(self, finish: str, error: str = "") -> Completion:
        starts = [*self.versions, (-1, len(self.tokens))]
        spans = tuple((version, start, end) for (version, start), (_, end) in pairwise(starts))
        return completion_of(self.request, self.tokens, self.logprobs, spans, finish, error, self.kept)


class VllmEngine(QueuedEngine):
    _vllm_temperatures = VLLM_TEMPERATURES

    def __init__(
        self,
        llm: LLMEngine,
        shapes: Shapes,
        *,
        slots: int,
        max_length: int,
        end_tokens: Sequence[int],
        kv_policy: Literal["recompute", "keep"],
        version: int = 0,
        pull: Callable[[int], None] | None = None,
        images: PromptImages | None = None,
        adapters: bool = False,
    ) -> None:
        """`llm` is made by `start_vllm` with room for `slots` requests. `shapes` are those of the model's weights. If
        `pull` is given, it is called with a version to load its weights, and the weights file is not read. With
        `adapters`, the files are LoRA adapters, and `llm` was started with their rank."""
        assert isinstance(llm.engine_core, InprocClient)
        self._llm, self._core = llm, llm.engine_core
        scheduler = self._core.engine_core.scheduler
        assert isinstance(scheduler, Scheduler)
        self._scheduler = scheduler
        super().__init__(slots, max_length, llm.model_config.get_vocab_size(), kv_policy, version)
        self._shapes, self._end_tokens, self._pull = shapes, list(end_tokens), pull
        self._images, self._prompts = images, VllmPrompts(images)
        self._adapters = adapters
        self._adapter: AdapterHeader | None = None
        self._core.engine_core.set_weight_version(str(version))

        self._running: dict[str, Sampled] = {}
        self._keys: dict[int, str] = {}
        """Request id -> key in vLLM, for the running requests."""
        self._scores: dict[str, Float32] = {}
        self._started = 0
        self._truncates = False
        """Whether any request has had truncated sampling."""
        self._computed = 0
        """Number of computed tokens in the running requests, after the last step without output."""
        self._preempted = 0
        """Number of preemptions of requests that have ended."""
        self._salt = secrets.token_hex(8)
        """Names the weights in vLLM's caches. The version would not do: a resumed learner gives it to other weights."""
        if images and llm.vllm_config.device_config.device_type == "cpu" and _chunks_prefill(llm):
            scheduler.max_num_encoder_input_tokens = CPU_IMAGE_TOKENS

    @property
    def prefilling(self) -> bool:
        return not all(sampled.tokens for sampled in self._running.values())

    def abort(self, ids: list[int]) -> None:
        self._abort_waiting(ids)
        keys = [self._keys[id] for id in ids if id in self._keys]
        self._core.abort_requests(keys)
        for key in keys:
            self._end(key, "abort")

    def step(self) -> list[Completion]:
        for request in self._admitted(self._running):
            self._start(request)
        if self._running:
            self._advance()
        ended, self._ended = self._ended, []
        return ended

    def has_work(self) -> bool:
        return bool(self._waiting or self._running or self._ended)

    def progress(self) -> dict[int, int]:
        running = {sampled.request.id: len(sampled.tokens) for sampled in self._running.values()}
        return dict.fromkeys(self._waiting, 0) | running

    def tokens_from(self, starts: Mapping[int, int]) -> dict[int, list[int]]:
        return {id: self._running[key].tokens[starts[id] :] for id, key in self._keys.items() if id in starts}

    def load(self) -> EngineLoad:
        running = len(self._scheduler.running)
        return EngineLoad(
            running=running,
            waiting=len(self._waiting) + len(self._running) - running,
            cache_used=self._scheduler.kv_cache_manager.usage,
            preemptions=self._preempted + sum(sampled.preemptions for sampled in self._running.values()),
        )

    def load_weights(self, path: Path, version: int) -> None:
        self._finish_steps_in_flight()
        if self._pull:
            self._pull(version)
        elif self._adapters:
            self._load_adapter(path)
        else:
            self._load_file(path, version)
        self.version = version
        self._core.engine_core.set_weight_version(str(version))
        self._drop_cache()

    def _finish_steps_in_flight(self) -> None:
        """Wait until the device is idle, and record the tokens of the steps that vLLM has started. They are those of
        the present version. Pipeline parallelism, too, leaves steps in flight."""
        core = self._core.engine_core
        core.pause_scheduler(mode="keep", clear_cache=False)  # this waits for the device, but takes no outputs
        while core.batch_queue:
            self._advance()
        core.resume_scheduler()

    def _load_adapter(self, path: Path) -> None:
        header = read_header(path, self._adapter)
        if self._running and not self._adapter:
            raise WeightsError("vLLM cannot give a first adapter to requests that are running")
        try:
            with as_folder(path) as folder:
                self._llm.add_lora(LoRARequest(LORA.name, LORA.adapter_id, folder, load_inplace=True))
        except (OSError, ValueError, RuntimeError) as error:
            raise WeightsError(f"vLLM cannot load the adapter {path}: {error}") from error
        self._adapter = header

    def _load_file(self, path: Path, version: int) -> None:
        check_weights_file(self._shapes, path)
        self._llm.collective_rpc("start_weight_update")
        try:
            info = {"version": version, "path": str(path), "size": 0, "checksum": ""}
            self._llm.collective_rpc("update_weights", kwargs={"update_info": info})
        except (WeightsError, RuntimeError) as error:  # several workers report every error as a RuntimeError
            if STILL_LOADED not in str(error):
                raise
            with suppress(RuntimeError):  # of several workers, only the one that has raised has left the update
                self._llm.collective_rpc("finish_weight_update")
            self._drop_cache()  # the previous weights may have been loaded again
            raise WeightsError(str(error)) from error
        self._llm.collective_rpc("finish_weight_update")

    def score(self, tokens: Int32) -> Float32:
        """On a GPU, vLLM computes logits for all tokens of a step in which one prompt is scored. So that step has room
        only for this prompt and for decoding, and not for the rollouts that an update has put back."""
        key, scheduler = self._new_key("score"), self._scheduler
        params = SamplingParams(temperature=1.0, max_tokens=1, prompt_logprobs=0, detokenize=False)
        self._core.add_request(self._core_request(key, self._prompts.of(tokens), params, priority=-1))  # runs first
        usual, decoded = scheduler.max_num_scheduled_tokens, len(scheduler.running) * (1 + scheduler.num_spec_tokens)
        scheduler.max_num_scheduled_tokens = min(usual, scheduler.requests[key].num_tokens + decoded)
        try:
            while key not in self._scores:
                self._advance()
        finally:
            scheduler.max_num_scheduled_tokens = usual
        return self._scores.pop(key)[None]

    def close(self) -> None:
        self.forget()
        self._core.shutdown()

    def forget(self) -> None:
        """Abort and forget everything that was submitted."""
        self._core.abort_requests(list(self._running))
        for requests in (self._waiting, self._running, self._keys, self._ended):
            requests.clear()

    def _new_key(self, name: object) -> str:
        self._started += 1
        return f"{name}-{self._started}"

    def _start(self, request: Request) -> None:
        try:
            sampled = Sampled(request, self._new_key(request.id), self._prompts.of(request.prompt_tokens))
        except (DataError, ModelError) as error:
            self._ended.append(without_tokens(request, "error", f"request {request.id}: {error}"))
            return
        sampled.alternatives = wanted_logprobs(request, self._vocabulary)
        self._truncates |= bool(sampled.alternatives)
        self._running[sampled.key] = sampled
        self._keys[request.id] = sampled.key
        params = SamplingParams(
            temperature=request.temperature,
            top_p=request.top_p,
            top_k=request.top_k,
            min_p=request.min_p,
            max_tokens=request.max_tokens,
            stop_token_ids=[*self._end_tokens, *request.stop_token_ids],
            ignore_eos=True,  # `stop_token_ids` has all end tokens
            logprobs=sampled.alternatives,
            detokenize=False,
            output_kind=RequestOutputKind.FINAL_ONLY,
        )
        self._core.add_request(self._core_request(sampled.key, sampled.prompt, params))
        sampled.scheduled = self._scheduler.requests[sampled.key]

    def _core_request(
        self, key: str, prompt: VllmPrompt, params: SamplingParams, priority: int = 0
    ) -> EngineCoreRequest:
        for one in prompt.placeholders:  # vLLM would never schedule an item that exceeds the budget
            self._scheduler.max_num_encoder_input_tokens = max(self._scheduler.max_num_encoder_input_tokens, one.length)
        return EngineCoreRequest(
            request_id=key,
            prompt_token_ids=prompt.token_ids,
            mm_features=[_feature(placeholder, self._salt) for placeholder in prompt.placeholders] or None,
            sampling_params=params,
            pooling_params=None,
            arrival_time=time.time(),
            lora_request=LORA if self._adapter else None,
            cache_salt=self._salt,
            data_parallel_rank=None,
            priority=priority,
        )

    def _advance(self) -> None:
        """Run one scheduling step of vLLM."""
        outputs = self._core.get_output().outputs
        self.activity += bool(outputs) or self._has_prefilled()
        if self._truncates:
            self._take_kept(outputs)
        for output in outputs:
            sampled = self._running.get(output.request_id)
            if sampled is None:  # a request of `score`
                if (scores := output.new_prompt_logprobs_tensors) is not None:
                    self._scores[output.request_id] = scores.logprobs[:, 0].float().numpy()
                continue
            if output.prefill_stats is not None:
                self.prefilled_tokens += output.prefill_stats.num_computed_tokens
            if output.new_token_ids:
                self._take_tokens(sampled, output)
            if output.finish_reason is not None:
                self._finish(sampled, output.finish_reason)

    def _has_prefilled(self) -> bool:
        before, self._computed = self._computed, sum(request.num_computed_tokens for request in self._scheduler.running)
        return self._computed != before

    def _take_kept(self, outputs: Sequence[EngineCoreOutput]) -> None:
        """Record the kept tokens and the log-probs of truncated sampling, for all requests of a step at once."""
        owners, ids, logprobs = [], [], []
        for output in outputs:
            sampled, new = self._running.get(output.request_id), output.new_logprobs
            if sampled and new and (wanted := sampled.alternatives):
                for row in range(len(output.new_token_ids)):
                    owners.append(sampled)
                    ids.append(new.logprob_token_ids[row, : 1 + wanted])
                    logprobs.append(new.logprobs[row, : 1 + wanted])
        for owner, kept, logprob in zip(owners, *kept_of(ids, logprobs), strict=True):
            owner.kept.append(kept)
            owner.logprobs.append(logprob)

    def _take_tokens(self, sampled: Sampled, output: EngineCoreOutput) -> None:
        assert output.new_logprobs is not None
        if not sampled.versions or sampled.versions[-1][0] != self.version:
            sampled.versions.append((self.version, len(sampled.tokens)))
        sampled.tokens += output.new_token_ids
        if not sampled.alternatives:
            sampled.logprobs += output.new_logprobs.logprobs[:, 0].tolist()
        self.generated_tokens += len(output.new_token_ids)

    def _finish(self, sampled: Sampled, reason: FinishReason) -> None:
        if reason in (FinishReason.STOP, FinishReason.LENGTH):
            self._end(sampled.key, "stop" if reason == FinishReason.STOP else "length")
        else:
            self._end(sampled.key, "error", f"request {sampled.request.id}: vLLM ended it as {reason}")

    def _end(self, key: str, finish: str, error: str = "") -> None:
        sampled = self._running.pop(key)
        del self._keys[sampled.request.id]
        self._preempted += sampled.preemptions
        self._ended.append(sampled.complete(finish, error))

    def _drop_cache(self) -> None:
        """Have running requests computed again after an update, if `kv_policy` says so.

        Requests that start later have a new cache salt. With `keep`, too, they therefore never use
        keys, values or image embeddings that were computed for another request with other weights.
        """
        self._salt = secrets.token_hex(8)
        if self._recompute:
            for request in self._scheduler.running:
                self._running[request.request_id].put_back += 1
            self._core.reset_prefix_cache(reset_running_requests=True)
            if self._images:  # the core's own method warns of unfinished requests, but all have been put back
                self._scheduler.reset_encoder_cache()
                self._llm.collective_rpc("reset_encoder_cache")


def _feature(placeholder: Placeholder, salt: str) -> multimodal.MultiModalFeatureSpec:
    item, offset, length = placeholder
    flat = multimodal.MultiModalFlatField(slices=[slice(None)])
    batched = multimodal.MultiModalBatchedField(keep_on_cpu=True)
    fields = {
        name: multimodal.MultiModalFieldElem(torch.from_numpy(array), flat if name in PIXEL_FIELDS else batched)
        for name, array in item.fields.items()
    }
    return multimodal.MultiModalFeatureSpec(
        data=multimodal.MultiModalKwargsItem(fields),
        modality="image",
        identifier=f"{salt}-{item.name}",
        mm_position=multimodal.PlaceholderRange(offset, length),
    )


def start_vllm(
    model_path: str,
    *,
    slots: int,
    max_length: int,
    dtype: str,
    seed: int,
    options: dict[str, Any],
    weights: Literal["file", "nccl"] = "file",
    images: PromptImages | None = None,
    lora_rank: int = 0,
    nccl_address: str = "",
) -> LLMEngine:
    """Start vLLM in this process, after `environment.prepare`. `options` are further arguments of its `EngineArgs`.
    With a `lora_rank`, it takes adapters up to that rank. `nccl_address` is where its weights come from by NCCL.

    Raise `ConfigError` if `options` has an argument that gvm-stream sets itself, and `ModelError` if vLLM cannot serve
    the model.
    """
    ours: dict[str, Any] = {
        "dtype": dtype,
        "seed": seed,
        "max_num_seqs": slots + 1,  # one more for the canary
        "max_model_len": max_model_len(max_length, images),
        "scheduling_policy": "priority",  # so that the canary runs first
        "generation_config": "vllm",  # the checkpoint's own would change the sampling
        "logprobs_mode": "processed_logprobs",
        "enable_prefix_caching": True,
        "skip_tokenizer_init": not images,  # vLLM makes its own processor in any case
        "weight_transfer_config": WeightTransferConfig(backend=BACKEND if weights == "file" else weights),
    }
    refuse(vllm_options(options))
    prefill = options.get(PREFILL_OPTION)
    if isinstance(prefill, int):  # before 0.35, vLLM's warm-up fails if it exceeds what all requests can have
        options = options | {PREFILL_OPTION: min(prefill, ours["max_num_seqs"] * ours["max_model_len"])}
    if lora_rank:
        ours |= {"enable_lora": True, "max_lora_rank": next(rank for rank in VLLM_RANKS if rank >= lora_rank)}
    if images:
        ours["mm_processor_cache_gb"] = 0  # every request brings its pixels
        for name in ("language_model_only", "mm_device_do_normalize"):
            if options.get(name):
                raise ConfigError(f"producer.engine_options.{name} = true; expected false with data.images = true")
    if dtype == "bfloat16" and (old := [gpu for gpu in visible_gpus()[:1] if gpu.capability < BFLOAT16]):
        instead = "float16" if runs_in_float16(model_path) else "float32"
        raise ConfigError(
            f'vLLM has no model.dtype = "bfloat16" on a {old[0].name} (compute capability {old[0].capability}); '
            f'expected "{instead}" in all processes, or producer.engine = "transformers"'
        )
    defaults: dict[str, Any] = {"gpu_memory_utilization": VLLM_SHARE} if torch.cuda.is_available() else ON_CPU
    shapes = expected_shapes(model_path)  # vLLM changes the classes of the families that it runs by transformers
    confine_listeners(options, nccl_address)
    register()  # the entry point does this too, unless the installation is older than this code
    try:
        with base_for_vllm(model_path, dtype) as source:
            # In this context vLLM prefills as many tokens at a time as its throughput needs, and not only 2,048.
            llm = LLMEngine.from_engine_args(
                EngineArgs(**(defaults | ours | model_arguments(source, options, images, ours["max_model_len"]))),
                UsageContext.LLM_CLASS,
            )
    except (TypeError, ValueError, OSError, RuntimeError) as problem:
        reason = " ".join(str(problem).split())
        raise ModelError(f"vLLM cannot serve model.path = {model_path!r}: {reason}") from problem
    if weights == "file":
        llm.collective_rpc("init_weight_transfer_engine", kwargs={"init_info": {}})
    if images and (size := tile_size(images)):
        llm.collective_rpc("set_tile_size", args=(str(size),))
    if not torch.cuda.is_available() and not options.keys() & {"max_num_batched_tokens", "max_num_scheduled_tokens"}:
        _limit_prefill(llm, shapes, slots)
    return llm


def _chunks_prefill(llm: LLMEngine) -> bool:
    config = llm.vllm_config.scheduler_config
    return config.enable_chunked_prefill and not config.disable_chunked_mm_input


def _limit_prefill(llm: LLMEngine, shapes: Shapes, slots: int) -> None:
    """Fit the tokens of a step on a CPU to the model's size. Only a started vLLM knows whether it can split the prompts
    of this model, and the size of the blocks at which it splits those of a recurrent one."""
    assert isinstance(llm.engine_core, InprocClient)
    scheduler = llm.engine_core.engine_core.scheduler
    if isinstance(scheduler, Scheduler) and _chunks_prefill(llm):
        tokens = max(step_tokens(sum(map(math.prod, shapes.shapes.values())), "cpu"), scheduler.block_size)
        scheduler.max_num_scheduled_tokens = min(scheduler.max_num_scheduled_tokens, slots + tokens)


def nccl_weights(llm: LLMEngine, stream: StreamSection, name: str, shapes: Shapes) -> NcclWeights:
    """Return the NCCL receiver for a vLLM that was started with `weights = "nccl"`."""

    def call(name: CallName, info: dict[str, Any]) -> None:
        named = {"init_weight_transfer_engine": {"init_info": info}, "update_weights": {"update_info": info}}
        llm.collective_rpc(name, kwargs=named.get(name))

    workers = llm.vllm_config.parallel_config.world_size
    return NcclWeights(stream, name, workers=workers, shapes=shapes, call=call)
