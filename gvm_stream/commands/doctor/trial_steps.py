"""The two processes of the trial of `gvm-stream doctor`.

    python -m gvm_stream.commands.doctor.trial_steps producer|learner CONFIG SMALL

The producer writes a rollout to its standard output. The learner reads it, and writes a `TrialResult`. If SMALL is not
empty, the producer first saves a small random model there, which both use.
"""

from __future__ import annotations

import math
import os
import secrets
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import numpy as np
from msgspec.structs import replace

from gvm_stream.commands.doctor.content import first_prompt
from gvm_stream.commands.doctor.trial import TrialResult
from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.common.processes.program import run_program
from gvm_stream.common.processes.start_failures import report_failure
from gvm_stream.config import Config, VerifierSection
from gvm_stream.config.file import read_written
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import GvmStreamError, ModelError
from gvm_stream.models.dtypes import overflow_advice
from gvm_stream.models.files import base_of, is_adapter
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.producers.engines.base import Completion, Engine, Request
from gvm_stream.producers.engines.vllm import environment
from gvm_stream.producers.quantized_base import holding_base
from gvm_stream.sample import Sample
from gvm_stream.stream.protocol.image_client import run_images
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from gvm_stream.verify.verdict import VerdictScored

PROMPT_TOKENS, TOKENS = 8, 8
MAX_LENGTH = 64
"""Length of the sequences that the engine has room for, enough for the self-test. Those of the run may need far more
cache than the trial has."""
RESPONSES = 8
"""Number of responses, of which the longest is taken. One that ends at once would not read the engine's cache."""
FRUGAL_VLLM = {"kv_cache_memory_bytes": 1 << 28, "gpu_memory_utilization": 0.2}
"""Arguments with which vLLM leaves room for the learner. On a GPU it compiles and records CUDA graphs, as in a run."""
SIZES_OF_THE_RUN = (
    "max_num_batched_tokens",
    "max_num_scheduled_tokens",
    "max_num_active_seqs",
    "long_prefill_token_threshold",
    "num_gpu_blocks_override",
)
"""Arguments of vLLM that go with the slots, lengths and memory of the run, and that the trial leaves out."""


class TrialRollout(msgspec.Struct, frozen=True):
    prompt: list[int]
    tokens: list[int]
    logprobs: list[float]
    verdict: str
    scored: bool


def produce(config: Config, small: str) -> TrialRollout:
    """Generate a response to made-up tokens, and judge it as one to the first prompt."""
    if config.producer.engine == "vllm":
        environment.prepare(config.model.source)  # before transformers is imported
    from gvm_stream.commands.eval import judge
    from gvm_stream.models.small_copy import save_small_model
    from gvm_stream.producers.main import prepare_engine

    if small:
        save_small_model(config.model.source, Path(small))
    first = None
    with suppress(GvmStreamError):  # other checks say why
        first = None if config.environment.id else first_prompt(config, None, ImageStore(Path(config.run.dir) / IMAGES))
    config = _minimal_engine_config(_with_model(config, small))
    make, decode = prepare_engine(config, "doctor", max_length=min(config.max_length, MAX_LENGTH))
    prompt = np.arange(10, 10 + min(PROMPT_TOKENS, config.max_length - 1), dtype=np.int32)
    tokens = min(TOKENS, config.max_length - len(prompt))
    if images := run_images(config):  # engines have room for it, because of the canary
        prompt = np.concatenate([prompt[:1], images.tokens(PROBE), prompt[1:]])
    request = Request(id=0, prompt_tokens=prompt, max_tokens=tokens, temperature=1.0)
    if config.producer.engine == "vllm-server":
        completion = run_process(partial(_from_servers, config.producer.servers, request))
    else:
        with holding_base(config), closing(make()) as engine:
            for number in range(RESPONSES):
                engine.submit(replace(request, id=number))
            ended: list[Completion] = []
            while engine.has_work():
                ended += engine.step()
            if config.sends_adapters and config.producer.self_test:
                _test_adapter(config, engine)
        completion = max(ended, key=lambda one: (one.finish == "error", one.tokens.size))
    if completion.finish not in ("stop", "length"):
        raise ModelError(completion.error or f"the request ended as {completion.finish}")
    verifier = replace(config.verifier if first else VerifierSection(kind="exact"), workers=1)
    whole = replace(completion, finish="stop")  # a response that is cut off would not reach the verifier
    (verdict,) = judge(replace(config, verifier=verifier), [first or _MADE_UP], [whole], decode)
    scored = isinstance(verdict, VerdictScored)
    words = (
        f"a reward of {verdict.reward:g}" if isinstance(verdict, VerdictScored) else f"no verdict ({verdict.reason})"
    )
    return TrialRollout(
        prompt.tolist(), completion.tokens.tolist(), completion.logprobs.tolist(), f"the verifier gave {words}", scored
    )


def _test_adapter(config: Config, engine: Engine) -> None:
    """Run the producer's self-test, with an adapter like the learner's first."""
    from gvm_stream.learner.lora import adapter_file, adapter_weights, add_adapter
    from gvm_stream.models.loading import load_base
    from gvm_stream.producers.head_start import HeadStart

    source = config.model.source
    model, _ = load_base(source, "auto")
    add_adapter(model, config.learner, source if is_adapter(source) else None)
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        (path := Path(folder, "adapter.safetensors")).write_bytes(adapter_file(model, adapter_weights(model)))
        del model
        engine.load_weights(path, 0)
        HeadStart().self_test(config, engine, path)


async def _from_servers(urls: Sequence[str], request: Request) -> Completion:
    """Have every server generate, and return the last response. An engine would reset their version and their updates,
    while a run may be using them."""
    from gvm_stream.producers.engines.vllm.server_client import VllmServer
    from gvm_stream.producers.engines.vllm.server_engine import http_client

    async with http_client() as client:
        for url in urls:
            key = secrets.token_hex(8)
            parts = VllmServer(url, client).generate(key, request, [], key, 0, versioned=False)
            chunks = [chunk async for chunk in parts]
            if not (chunks and chunks[-1].finish == "length"):
                raise ModelError(f"the server {url} has not finished a generation")
    tokens = np.array([token for chunk in chunks for token in chunk.tokens], np.int32)
    logprobs = np.array([logprob for chunk in chunks for logprob in chunk.logprobs], np.float32)
    return Completion(id=request.id, tokens=tokens, logprobs=logprobs, spans=(), finish="length")


def learn(config: Config, small: str) -> TrialResult:
    """Compute the gradient of the log-prob of the producer's response, with the learner's own loading and kernels."""
    import torch

    from gvm_stream.learner.distributed.ranks import Ranks
    from gvm_stream.learner.fast_paths.fallback import check_fast_paths
    from gvm_stream.learner.model import load_and_shard
    from gvm_stream.learner.step.logprob_mismatch import on_policy_limit
    from gvm_stream.models.forward import response_logprobs
    from gvm_stream.models.packing import micro_batch
    from gvm_stream.models.precision import autocast, fast_products

    import_module("gvm_stream.learner.main")  # all that a learner imports
    torch.set_num_threads(config.learner.threads)
    config, warnings = check_fast_paths(config, Ranks())
    rollout = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=TrialRollout)
    served, config = config.producer.engine == "vllm-server", _with_model(config, small)
    learner, dtype, device = config.learner, config.model.dtype, torch.device(config.learner.device)
    source = base_of(config.model.source)  # an engine has no more before it gets the learner's weights
    model = load_and_shard(source, config, Ranks())
    size = model.config.get_text_config().vocab_size  # a server's tokens may be beyond those of a small model
    prompt, tokens = (np.fmod(np.array(ids, np.int32), size) for ids in (rollout.prompt, rollout.tokens))
    batch = micro_batch([Sample.of(prompt, tokens, np.array(rollout.logprobs, np.float32))], device)
    with fast_products(device, dtype):
        with autocast(device, dtype):
            logprobs = response_logprobs(model, batch, 1.0)
        torch.autograd.backward(logprobs.sum())
    norm = float(torch.nn.utils.get_total_norm([one.grad for one in model.parameters() if one.grad is not None]))
    if not 0 < norm < math.inf:
        raise ModelError(f"the gradient has the norm {norm}{overflow_advice(dtype)}")
    mismatch = 0.0 if served else float((logprobs.detach() - batch.logprobs).abs().mean())
    only_rounding = learner.max_logprob_mismatch < mismatch <= on_policy_limit(config, model, mismatch)
    return TrialResult(len(tokens), rollout.verdict, rollout.scored, norm, mismatch, tuple(warnings), only_rounding)


_MADE_UP = Prompt(id="made-up", text="", answer="0", tokens=b"")


def _with_model(config: Config, small: str) -> Config:
    """A small model lacks the tokens of images, and a server that a run may be using must not be set up for them."""
    if config.data.images and (small or config.producer.engine == "vllm-server"):
        data = replace(config.data, images=False, processor_kwargs={}, image_urls=False)
        config = replace(config, data=data, learner=replace(config.learner, train_vision_encoder=False))
    model = replace(config.model, path=small, revision="", quantization=config.model.quantized)
    return replace(config, model=model) if small else config


def _minimal_engine_config(config: Config) -> Config:
    """Return the configuration of an engine for a few short requests, which gets no weights from anywhere."""
    producer = replace(config.producer, slots=RESPONSES)
    if producer.engine == "vllm":
        options = {name: value for name, value in producer.engine_options.items() if name not in SIZES_OF_THE_RUN}
        weights = "file" if producer.weights == "nccl" else producer.weights
        producer = replace(producer, weights=weights, engine_options=options | FRUGAL_VLLM)
    return replace(config, producer=producer)


def main(role: str, settings: str, small: str) -> int:
    with os.fdopen(os.dup(1), "wb") as out:
        os.dup2(2, 1)  # libraries print
        try:
            hide_unmatched()
            config = read_written(Path(settings))
            out.write(msgspec.msgpack.encode((produce if role == "producer" else learn)(config, small)))
        except Exception as error:
            report_failure(error)
            raise
    return 0


if __name__ == "__main__":
    sys.exit(run_program(partial(main, *sys.argv[1:])))
