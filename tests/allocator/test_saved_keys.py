"""Saved states have the keys that released versions wrote, whatever the attributes and classes are called now."""

from __future__ import annotations

from gvm_stream.allocator import Cancelled, Expired, Failed, OnlineAllocator, Scored, Settings, Unscorable

OPEN_GROUP = {
    *("assisted", "chance", "closed", "dropped", "entries", "failed", "failures", "first", "left", "missing", "number"),
    *("pilot", "prior", "prompt", "read", "rounds", "rule", "settled", "shadow", "spread", "step", "stragglers"),
    *("successes", "target", "tokens", "tried", "weight", "works"),
}
WORK_ITEM = {"work", "attempt", "group", "prompt", "index", "step", "min_version", "reason"}


def tables(state):
    if isinstance(state, dict):
        yield state
    for value in state.values() if isinstance(state, dict) else state if isinstance(state, list | tuple) else ():
        yield from tables(value)


def test_groups_rollouts_and_outcomes_are_saved_under_their_released_keys():
    allocator = OnlineAllocator(Settings(policy="neyman", prompts_per_step=2), seed=0)
    allocator.add(["a", "b"])
    allocator.start(0)
    outcomes = (
        Scored(reward=1.0, tokens=1, seconds=0.0, oldest_version=0),
        Unscorable(reason="", tokens=1, seconds=0.0),
        *(kind(reason="") for kind in (Cancelled, Failed, Expired)),
    )
    for item, outcome in zip(allocator.ask(8, 0), outcomes, strict=False):
        allocator.tell(item.rollout_id, item.attempt, outcome)
    keys = [set(table) for table in tables(allocator.state_dict())]
    assert OPEN_GROUP in keys
    assert WORK_ITEM in keys
    assert {"scored", "unscorable", "cancelled", "failed", "expired"} in keys
