"""Speed and memory of the allocator library by number of prompts: `python -m benchmarks.speed.allocator --json`.

A pair is one `ask` for a rollout and one `tell` of its outcome, everything they cause included: planning, estimates
from every reward, length and gradient norm, closing groups with their coefficients, committing batches. Batches are of
512 prompts out of P, with 2 rollouts each on average, and with 8. Rates are per second of CPU time of one core, medians
of several; what a group costs once is spread over its rollouts, so larger groups are faster. `bytes_per_prompt` is what
P prompts take at rest, their ids left out. Learned estimates are given a task, tokens and an embedding of each prompt.
"""

from __future__ import annotations

import statistics
import time
import tracemalloc
from collections.abc import Iterator

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks.common.report import finish, machine, parser, say
from gvm_stream.allocator import Disposition, Features, OnlineAllocator, Rollouts, Scored, Settings

SLOTS = 256


def allocator(prompts: list[str], policy: str, per_prompt: int = 2) -> OnlineAllocator:
    made = OnlineAllocator(
        Settings(
            policy=policy,
            prompts_per_step=512,
            budget=Rollouts(rollouts=per_prompt),
            options={"keep_size": True} if policy == "adaptive" else {},
            max_lag=1,
        ),
        seed=0,
    )
    made.add(prompts)
    if made.settings.learns:
        rng, count = np.random.default_rng(0), len(prompts)
        features = Features(
            labels={"task": rng.integers(0, 20, count).tolist()},
            tokens=list(rng.integers(0, 50_000, (count, 16))),
            vectors={"embedding": rng.random((count, 64), np.float32)},
        )
        made.describe(prompts, features)
    return made


def outcomes(version: list[int]) -> Iterator[Scored]:
    """Endless, made beforehand but for the version: the clock is for the allocator."""
    rng = np.random.default_rng(0)
    rewards = (rng.random(4096) < 0.4).astype(float).tolist()
    tokens = rng.integers(50, 500, 4096).tolist()
    energies = rng.lognormal(3, 0.5, 4096).tolist()
    while True:
        for reward, length, energy in zip(rewards, tokens, energies, strict=True):
            yield Scored(reward=reward, tokens=length, seconds=1.0, oldest_version=version[0], grad_sq_norm=energy)


def pairs_per_second(a: OnlineAllocator, pairs: int) -> float:
    version = [0]
    stream = outcomes(version)
    done = 0
    started = 0.0
    while done < pairs or not started:
        for item in a.ask(SLOTS, version[0]):
            a.tell(item.rollout_id, item.attempt, next(stream))
            done += 1
        groups = a.batch(a.committed_steps)
        if groups is not None:
            version[0] += 1
            dispositions = {Disposition.TRAINED: [member.rollout_id for group in groups for member in group.members]}
            a.commit(a.committed_steps, version[0], dispositions)
            if not started:  # the first batch warms up
                started, done = time.process_time(), 0
    return done / (time.process_time() - started)


def bytes_per_prompt(prompts: list[str], policy: str) -> float:
    tracemalloc.start()
    a = allocator(prompts, policy)
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return used / len(a.prompts.ids)


def measure(count: int, policy: str, pairs: int, repeats: int) -> dict[str, float]:
    prompts = [f"train-{i}" for i in range(count)]
    say(f"{count} prompts")
    rates = {
        f"pairs_per_second_{size}": [pairs_per_second(allocator(prompts, policy, size), pairs) for _ in range(repeats)]
        for size in (2, 8)
    }
    medians = {name: round(statistics.median(values)) for name, values in rates.items()}
    return {"prompts": count, **medians, "bytes_per_prompt": round(bytes_per_prompt(prompts, policy), 1)}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--prompts", default="1000,10000,100000,1000000")
    arguments.add_argument("--policy", default="adaptive")
    arguments.add_argument("--pairs", type=int, default=200_000)
    arguments.add_argument("--repeats", type=int, default=3)
    options = arguments.parse_args()
    threadpool_limits(1)
    rows = [measure(int(count), options.policy, options.pairs, options.repeats) for count in options.prompts.split(",")]
    rates = [row["pairs_per_second_2"] for row in rows]
    result = {"benchmark": "allocator", "machine": machine(), "policy": options.policy, "rows": rows}
    finish(result | {"slowest_over_fastest": round(min(rates) / max(rates), 2)}, as_json=options.json)


if __name__ == "__main__":
    main()
