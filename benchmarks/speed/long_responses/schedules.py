"""Runs of Qwen3-8B on H100, with the settings that `init` chooses."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import count
from operator import attrgetter

from benchmarks.speed.long_responses.engine import Hardware
from benchmarks.speed.long_responses.lengths import Lengths
from benchmarks.speed.long_responses.simulation import HELD_OUT, PROMPTS, Run
from gvm_stream.config.resolve import with_options
from gvm_stream.runner.gpus.rates import ADAPTER_SLOWDOWN, EngineRates, LearnerRates
from gvm_stream.runner.gpus.timing import cache_tokens, shares_gpus
from gvm_stream.runner.gpus.updates import UpdateSeconds
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.workload import estimate_workload
from gvm_stream.stream.sizing.memory_needs import USABLE, Shape, learner_memory
from gvm_stream.stream.sizing.weights_folder import SharedMemory
from tests.support.described_cards import CARDS, drafted, machine

QWEN3_8B = Shape(8_190_735_360, 36, 4096, 12_288, 2048, 151_936, False, 32, quantizable=6_945_767_424)
PUBLISH_EVERY = "learner.publish_every"
EVALUATION = "eval.every_steps", "eval.prompts", "eval.samples"
BATCH, LAG, CARRY_OVER = "allocation.prompts_per_step", "allocation.max_lag", "allocation.carry_over"
SLOTS, KV_POLICY = "producer.slots", "producer.kv_policy"


@cache
def chosen(gpus: int, lengths: Lengths) -> Run:
    with machine("80 GB", gpus, QWEN3_8B) as cards:
        draft = drafted(cards, "vllm", f"sampling.max_tokens={lengths.cap}", prompts=PROMPTS)
    work = estimate_workload(draft.config(), prompts=PROMPTS, prompt_tokens=150, size=QWEN3_8B.parameters, gpu=True)
    decide_evaluation(draft, work, [HELD_OUT])
    config = draft.config()
    on, shared = (config, QWEN3_8B, cards[0]), shares_gpus(config, gpus)
    update = UpdateSeconds.of(*on, SharedMemory.of_idle_host(gpus * CARDS["80 GB"][1] << 30), shared=shared)
    engine = [seconds * (1 + ADAPTER_SLOWDOWN * config.sends_adapters) for seconds in EngineRates.of(*on)]
    times = {"publish_s": update.background, "load_s": update.engine, "blocking_s": update.learner}
    hardware = Hardware(*engine, *LearnerRates.of(*on), cache_tokens(*on, shared=shared), **times)
    names = "run.recipe", BATCH, LAG, CARRY_OVER, SLOTS, KV_POLICY, PUBLISH_EVERY, *EVALUATION
    keys = {name: attrgetter(name)(config) for name in names}
    keys |= with_options({"allocation.options": config.allocation.options})  # they depend on the real max_tokens
    least = next(n for n in count(1) if learner_memory(config, QWEN3_8B, n).total <= USABLE * cards[0].memory)
    return Run(keys, hardware, lengths, config.learner.ranks or 1, config.run.producers, shared, least)


def with_keys(run: Run, keys: dict[str, object]) -> Run:
    return replace(run, keys=run.keys | keys)
