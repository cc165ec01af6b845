"""Uses the allocator in an asyncio program: python examples/embed_asyncio.py

Rollouts end in any order. Those that crash are repeated.
The training step blocks the event loop, which no deadline holds against a rollout.
"""

import asyncio
import sys
from pathlib import Path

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
            policy.train(batch)
    report(allocator, before, policy.mean_reward())


if __name__ == "__main__":
    asyncio.run(main())
