"""The dtype, the LoRA rank and the lag that `init` chooses for one GPU, as keys of a race on a CPU."""

from __future__ import annotations

import json
from functools import cache
from operator import attrgetter

from benchmarks.quality.long_races.trial import UNTUNED
from benchmarks.speed.long_responses.schedules import QWEN3_8B
from benchmarks.speed.long_responses.simulation import PROMPTS
from gvm_stream.config.recipes import DEFAULT_RECIPE
from tests.support.described_cards import drafted, machine

KEYS = (
    *("model.dtype", "learner.lora_rank"),
    *("allocation.max_lag", "learner.publish_every", "allocation.carry_over", "producer.kv_policy"),
)
"""The keys that are taken from `init`. The batch stays that of a CPU."""
SLOTS = "producer.slots=512"
"""Room for eight batches, so that rollouts get as old as they may."""


@cache
def chosen() -> str:
    """Return the untuned call with these keys as `init` chooses them for Qwen3-8B on one H100."""
    with machine("80 GB", 1, QWEN3_8B) as cards:
        given = "sampling.max_tokens=1024", f"run.recipe={DEFAULT_RECIPE}"
        config = drafted(cards, "vllm", *given, prompts=PROMPTS).config()
    keys = [f"{name}={json.dumps(attrgetter(name)(config))}" for name in KEYS]
    return " ".join([UNTUNED, *keys, SLOTS])
