"""The entry point of the producer process, which connects its parts."""

from __future__ import annotations

import logging
import math
import os
import socket
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from gvm_stream.common.gpu_info import check_driver
from gvm_stream.common.processes.event_loop import leaf_error, meanwhile, run_process, set_on_signal
from gvm_stream.common.processes.system import keep_freed_memory
from gvm_stream.common.user_code import require_variables
from gvm_stream.config import Config, VerifierSection
from gvm_stream.errors import INTERRUPTED, RunOver, WaitInterrupted
from gvm_stream.methods import load_methods
from gvm_stream.models.files import ADAPTER, is_adapter, read_settings
from gvm_stream.models.tokens import end_token_ids, load_tokenizer, response_decoder
from gvm_stream.producers.engine_thread import EngineThread, Event, run_engine
from gvm_stream.producers.engines.base import Engine, own_engine
from gvm_stream.producers.engines.stopping import with_stop_strings
from gvm_stream.producers.extra_requests import run_extra_requests
from gvm_stream.producers.first_weights import first_weights, with_learners_dtype
from gvm_stream.producers.head_start import HeadStart, must_wait
from gvm_stream.producers.quantized_base import holding_base, quantized_base
from gvm_stream.producers.relay import Relay
from gvm_stream.producers.session import Session
from gvm_stream.producers.tools import run_episodes
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.protocol.image_client import fetching_images, run_images, stop_fetching
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.membership import Membership
from gvm_stream.stream.protocol.messages import Goodbye
from gvm_stream.stream.protocol.shared_config import shared_config_of
from gvm_stream.stream.weights.adapter_file import as_file
from gvm_stream.stream.weights.host_cache import check_root
from gvm_stream.stream.weights.source import weights_source
from gvm_stream.verify.pool import VerifierPool

log = logging.getLogger(__name__)

KEPT_BYTES = 256 << 20
"""Amount of freed memory that an engine on a CPU keeps, since every step allocates logits and activations again."""


def main(config: Config, name: str = "", membership: Membership | None = None) -> int:
    """Run a producer and return its exit status: 0 if the run is over, and `INTERRUPTED` after a signal."""
    check_root(config.producer.weights_cache)
    require_variables(config)
    if config.producer.device == "cpu" and config.producer.engine == "transformers":
        keep_freed_memory(KEPT_BYTES)
    with fetching_images(config, "producer"), holding_base(config):
        return run_process(partial(produce, config, name or f"{socket.gethostname()}-{os.getpid()}", membership))


async def produce(config: Config, name: str, membership: Membership | None = None) -> int:
    metrics, health = Metrics("producer"), Health(config.stream.silence_s)
    metrics.set_all("gvm_producer_info", {name: 1})
    health.waiting_for = "the allocator"
    membership, leave = membership or Membership(config, "producer"), trio.Event()

    async def interrupt_the_wait() -> None:
        await leave.wait()
        if health.waiting_for == "the allocator":  # later, it has to say goodbye
            raise WaitInterrupted("interrupted while waiting for the allocator")

    with metrics.serve(config.metrics, health):
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(set_on_signal, leave)
                nursery.start_soon(interrupt_the_wait)
                status = await _take_part(config, name, membership, metrics, health, leave)
                nursery.cancel_scope.cancel()
        except* (RunOver, WaitInterrupted) as group:
            log.info("producer %s ends: %s", name, leaf_error(group))
            status = 0 if group.subgroup(RunOver) else INTERRUPTED
    return status


async def _take_part(
    config: Config, name: str, membership: Membership, metrics: Metrics, health: Health, leave: trio.Event
) -> int:
    to_session, events = trio.open_memory_channel[Event](math.inf)
    shared_config = shared_config_of(config)  # before there are tasks that it could hold up
    head_start = HeadStart()
    admit, admitted = trio.open_memory_channel[Config](1)
    async with (
        health.turning(),
        meanwhile(_early_engine(config, name, head_start, to_session, admitted.receive)) as started,
        open_link(
            config.stream,
            role="producer",
            name=name,
            shared_config=shared_config,
            timeout_s=config.stream.progress_s,
            membership=membership,
        ) as link,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(link.beat)
        head_start.has_weights = link.welcome.weights is not None
        health.waiting_for = "its engine"
        verifier = VerifierSection(outage_s=config.verifier.outage_s) if config.environment.id else config.verifier
        prints = f"{config.run.dir}/logs/rewards-{name.replace('/', '-')}.log"
        async with VerifierPool(verifier, prints) as pool:  # it starts while the engine does
            if "model.dtype" in config.by_host:
                health.waiting_for = "weights"
                if not await first_weights(link, leave):
                    await link.send(Goodbye(reason="it ends before the first weights"))
                    nursery.cancel_scope.cancel()
                    log.info("producer %s ends: %s", name, link.stop.reason if link.stop else "producer leaves")
                    return 0 if link.stop else INTERRUPTED
                config, health.waiting_for = with_learners_dtype(config, link.welcome.weights), "its engine"
                log.info("the learner computes in %s", config.model.dtype)
            await admit.send(config)
            engine, decode = await started()
            if config.producer.device != "cpu":
                from gvm_stream.stream.metrics.gpu import watch_gpu  # imports torch, so only where it is needed

                watch_gpu(metrics, config.producer.device)
            async with weights_source(config, name, partial(_count_fetched, metrics)) as weights:
                health.waiting_for = "weights"
                async with relayed(config, engine, events, pool, decode) as (relay, relayed_events):
                    session = Session(config, link, relay, relayed_events, pool, weights, decode, metrics, health)
                    try:
                        log.info("producer %s ends: %s", name, await session.run(leave))
                    finally:
                        stop_fetching()  # or else the engine may not close
        nursery.cancel_scope.cancel()
    return 0 if link.stop else INTERRUPTED


@asynccontextmanager
async def _early_engine(
    config: Config,
    name: str,
    head_start: HeadStart,
    events: trio.MemorySendChannel[Event],
    admitted: Callable[[], Awaitable[Config]],
) -> AsyncIterator[tuple[EngineThread, Callable[[Sequence[int]], str]]]:
    """Start the engine as early as it can be, and give it with its decoder. `admitted` returns the final configuration,
    once the producer has joined the run and its verifiers have started."""
    make, decode = await trio.to_thread.run_sync(_prepare_early, config, name, head_start, abandon_on_cancel=True)
    if must_wait(config):
        given, config = config, await admitted()
        if config.model.dtype != given.model.dtype:
            make, decode = await trio.to_thread.run_sync(_prepare, config, name)
    make, decode = with_stop_strings(config, make, decode)
    test = partial(head_start.self_test, config) if config.producer.self_test else None
    async with run_engine(make, events, test) as engine:
        yield engine, decode


@asynccontextmanager
async def relayed(
    config: Config,
    engine: EngineThread,
    events: trio.MemoryReceiveChannel[Event],
    pool: VerifierPool,
    decode: Callable[[Sequence[int]], str],
) -> AsyncIterator[tuple[EngineThread | Relay, trio.MemoryReceiveChannel[Event]]]:
    """Give the engine and its events, or what stands before them if the rollouts are made in an environment or need
    extra requests."""
    if config.environment.multi_turn:
        async with run_episodes(config, engine, events, pool.outages) as episodes:
            yield episodes, episodes.events
    elif method := load_methods(config, "shared").requests:
        async with run_extra_requests(method, engine, events, pool, decode) as answering:
            yield answering, answering.events
    else:
        yield engine, events


def prepare_engine(
    config: Config, name: str, *, max_length: int = 0
) -> tuple[Callable[[], Engine], Callable[[Sequence[int]], str]]:
    """Do the heavy imports and return a function that creates the engine, to be called in the engine's thread, and a
    function that decodes token ids to text. An engine that takes adapters begins with that of `model.path`. With
    `max_length`, it has room for sequences of that many tokens in place of those of the run."""
    make, decode = _prepare(replace(config, producer=replace(config.producer, self_test=False)), name, max_length)
    if config.sends_adapters and is_adapter(config.model.source):
        return partial(_with_adapter, make, config.model.source), decode
    return make, decode


def _with_adapter(make: Callable[[], Engine], source: str) -> Engine:
    with as_file(source) as path, ExitStack() as on_error:
        engine = make()
        on_error.callback(engine.close)
        engine.load_weights(path, 0)
        on_error.pop_all()
    return engine


def _prepare(
    config: Config, name: str, max_length: int = 0
) -> tuple[Callable[[], Engine], Callable[[Sequence[int]], str]]:
    if config.producer.may_use_gpu:
        check_driver()
    if config.producer.engine == "vllm":
        from gvm_stream.producers.engines.vllm import environment

        environment.prepare(config.model.source)
    import torch
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    torch.set_num_threads(config.producer.threads)
    tokenizer = load_tokenizer(config.model.source, chat_template=config.data.chat_template)
    end_tokens = end_token_ids(tokenizer, config.model.source)
    make = _engine_factory(config, end_tokens, name, max_length or config.max_length)
    return make, response_decoder(tokenizer, end_tokens)


def _count_fetched(metrics: Metrics, form: str, size: int) -> None:
    metrics.count("gvm_weights_fetched_bytes", size, label=form)


def _prepare_early(
    config: Config, name: str, head_start: HeadStart
) -> tuple[Callable[[], Engine], Callable[[Sequence[int]], str]]:
    make, decode = _prepare(config, name)
    return head_start.take(config, make), decode


def _engine_factory(config: Config, end_tokens: tuple[int, ...], name: str, max_length: int) -> Callable[[], Engine]:
    from gvm_stream.producers.self_test import min_length

    path, producer, images = config.model.source, config.producer, run_images(config)
    max_length = max(max_length, min_length(images))
    adapters, quantization = config.sends_adapters, config.model.quantized
    rank = read_settings(path, ADAPTER).get("r", config.learner.lora_rank) if adapters else 0
    if producer.engine == "vllm":
        from gvm_stream.producers.engines.vllm.engine import VllmEngine, nccl_weights, start_vllm
        from gvm_stream.stream.weights.causal_lm import expected_shapes

        def vllm(source: str) -> Engine:
            shapes = expected_shapes(path)
            llm = start_vllm(
                source,
                slots=producer.slots,
                max_length=max_length,
                dtype=config.model.dtype,
                seed=seed_of(config.run.seed, name) % 2**32,
                options=producer.engine_options,
                weights="nccl" if producer.weights == "nccl" else "file",
                nccl_address=config.stream.nccl_address if producer.weights == "nccl" else "",
                lora_rank=rank,
                images=images,
            )
            return VllmEngine(
                llm,
                shapes,
                slots=producer.slots,
                max_length=max_length,
                end_tokens=end_tokens,
                kv_policy=producer.kv_policy,
                pull=nccl_weights(llm, config.stream, name, shapes).pull if producer.weights == "nccl" else None,
                adapters=adapters,
                images=images,
            )

        return partial(_from_base, config, vllm)
    if producer.engine == "vllm-server":
        from gvm_stream.models.loading import model_config
        from gvm_stream.producers.engines.vllm.server_engine import VllmServerEngine
        from gvm_stream.stream.weights.causal_lm import expected_shapes

        def vllm_server() -> Engine:
            return VllmServerEngine(
                producer.servers,
                expected_shapes(path),
                slots=producer.slots,
                max_length=max_length,
                vocabulary=model_config(path).get_text_config().vocab_size,
                end_tokens=end_tokens,
                kv_policy=producer.kv_policy,
                stream=config.stream,
                pull_as=name if producer.weights == "nccl" else "",
                seed=seed_of(config.run.seed, name),
                weights_cache=producer.weights_cache,
                lora_rank=rank,
                top_k=config.sampling.effective.top_k,
                images=images,
            )

        return vllm_server
    from gvm_stream.producers.engines.transformers.engine import TransformersEngine

    options: dict[str, Any] = producer.engine_options | ({"images": images} if images else {})
    if adapters:
        options |= {"adapters": True, "quantization": quantization}
    make = partial(
        own_engine(producer.engine, images=bool(images)) if ":" in producer.engine else TransformersEngine,
        slots=producer.slots,
        max_length=max_length,
        end_tokens=end_tokens,
        dtype=config.model.dtype,
        device=producer.device,
        kv_policy=producer.kv_policy,
        seed=seed_of(config.run.seed, name),
        **options,
    )
    return partial(_from_base, config, make)


def _from_base(config: Config, make: Callable[[str], Engine]) -> Engine:
    with quantized_base(config) as source:
        return make(source)


def seed_of(seed: int, name: str) -> int:
    """Return a different seed for every producer of a run."""
    return seed * 1_000_003 + zlib.crc32(name.encode())
