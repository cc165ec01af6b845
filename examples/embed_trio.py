"""Uses the allocator in a trio program: python examples/embed_trio.py

Rollouts end in any order. Those that crash are repeated.
The training step runs in a thread, so the next batch is sampled at the same time.
"""

import sys
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).parents[1]))  # for the module that both examples share

from examples.tiny_policy import TinyPolicy, report
from gvm_stream.allocator import OnlineAllocator, Settings, stream_batches

SETTINGS = Settings(prompts_per_step=16, steps=60)


async def main() -> None:
    policy, allocator = TinyPolicy(prompts=64), OnlineAllocator(SETTINGS, seed=0)
    allocator.add(policy.right)
    before = policy.mean_reward()
    async with stream_batches(allocator, policy.rollout) as batches:
        async for batch in batches:
            await trio.to_thread.run_sync(policy.train, batch)
    report(allocator, before, policy.mean_reward())


if __name__ == "__main__":
    trio.run(main)
