"""Token and rollout counts by disposition."""

from __future__ import annotations

from collections import Counter

from gvm_stream.allocator.types import Disposition


class TokenAccount:
    """Every generated token has exactly one disposition. `add` and `extend` enter tokens; `move` changes their
    disposition, but never their number."""

    def __init__(self) -> None:
        self.tokens: Counter[Disposition] = Counter()
        self.rollouts: Counter[Disposition] = Counter()

    def add(self, disposition: Disposition, tokens: int) -> None:
        """Record that a rollout, or a part of one, with `tokens` generated tokens ended as `disposition`."""
        if tokens < 0:
            raise ValueError(f"a rollout cannot have {tokens} tokens")
        self.tokens[disposition] += tokens
        self.rollouts[disposition] += 1

    def extend(self, disposition: Disposition, tokens: int) -> None:
        """Add more tokens of a rollout that is in the account already."""
        self.tokens[disposition] += tokens

    def move(self, source: Disposition, target: Disposition, tokens: int, rollouts: int = 1) -> None:
        """Change the disposition of `rollouts` rollouts that have `tokens` tokens in total."""
        if not 0 <= tokens <= self.tokens[source] or not 1 <= rollouts <= self.rollouts[source]:
            raise ValueError(
                f"cannot move {rollouts} rollouts of {tokens} tokens from {source}: it holds {self.rollouts[source]} "
                f"rollouts with {self.tokens[source]} tokens"
            )
        for counter, amount in ((self.tokens, tokens), (self.rollouts, rollouts)):
            counter[source] -= amount
            counter[target] += amount

    @property
    def generated(self) -> int:
        return sum(self.tokens.values())

    def table(self) -> dict[str, int]:
        """Return the number of tokens for every disposition, and `generated`, their sum."""
        tokens = {disposition.value: self.tokens[disposition] for disposition in Disposition}
        return {**tokens, "generated": self.generated}

    def state_dict(self) -> dict[str, dict[str, int]]:
        return {
            "tokens": {disposition.value: n for disposition, n in self.tokens.items()},
            "rollouts": {disposition.value: n for disposition, n in self.rollouts.items()},
        }

    def load_state_dict(self, state: dict[str, dict[str, int]]) -> None:
        self.tokens = Counter({Disposition(name): n for name, n in state["tokens"].items()})
        self.rollouts = Counter({Disposition(name): n for name, n in state["rollouts"].items()})

    def close(self) -> None:
        """Count all pending tokens and rollouts as cancelled, because no learner will ever take them."""
        for counter in (self.tokens, self.rollouts):
            counter[Disposition.CANCELLED] += counter.pop(Disposition.PENDING, 0)
