"""Runs an `OnlineAllocator` with an async rollout function, under asyncio or trio."""
