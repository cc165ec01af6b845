"""The policy that the embedding examples train: a softmax over 10 answers, linear in the features of a prompt. It
stands for the model, the engine and the verifier. A response is an answer and a number of tokens."""

from __future__ import annotations

import anyio
import anyio.lowlevel
import numpy as np

from gvm_stream.allocator import OnlineAllocator, RolloutResult, TrainingBatch
from gvm_stream.allocator.arrays import Floats

LEARNING_RATE = 3.0


class TinyPolicy:
    def __init__(self, prompts: int) -> None:
        rng = np.random.default_rng(0)
        features = rng.normal(size=(prompts, 16))
        right = np.argmax(features @ rng.normal(size=(16, 10)), axis=1)
        names = [f"prompt-{i}" for i in range(prompts)]
        self.features = dict(zip(names, features, strict=True))
        self.right = dict(zip(names, right.tolist(), strict=True))
        self.weights = np.zeros((16, 10))
        self.rng = rng

    async def rollout(self, prompt: str) -> RolloutResult:
        if self.rng.random() < 0.02:
            raise RuntimeError("out of memory")
        probabilities = self._probabilities(prompt)
        answer, tokens = self.rng.choice(10, p=probabilities), self.rng.geometric(0.05)
        grad_sq_norm = np.sum(self._score(prompt, answer) ** 2)
        for _ in range(0, tokens, 4):
            await anyio.lowlevel.checkpoint()  # stands for the engine, which takes longer for more tokens
        response = answer, probabilities[answer]
        return RolloutResult(answer == self.right[prompt], response=response, tokens=tokens, grad_sq_norm=grad_sq_norm)

    def train(self, batch: TrainingBatch) -> None:
        """Make one gradient step. Most rollouts were sampled by earlier weights, so each gets its importance ratio."""
        gradient = np.zeros_like(self.weights)
        for rollout in batch.rollouts:
            answer, when_sampled = rollout.response
            ratio = self._probabilities(rollout.prompt)[answer] / when_sampled
            gradient += rollout.factor * ratio * self._score(rollout.prompt, answer)
        self.weights = self.weights + LEARNING_RATE * gradient

    def mean_reward(self) -> float:
        return float(np.mean([self._probabilities(prompt)[right] for prompt, right in self.right.items()]))

    def _probabilities(self, prompt: str) -> Floats:
        logits = self.features[prompt] @ self.weights
        odds = np.exp(logits - logits.max())
        return np.asarray(odds / odds.sum())

    def _score(self, prompt: str, answer: int) -> Floats:
        return np.outer(self.features[prompt], np.eye(10)[answer] - self._probabilities(prompt))


def report(allocator: OnlineAllocator, before: float, after: float) -> None:
    gain = allocator.gain
    dispositions = ", ".join(f"{count} {fate.value}" for fate, count in allocator.account.rollouts.items() if count)
    print(f"mean reward: {before:.3f} before, {after:.3f} after {allocator.committed_steps} steps")
    print(f"rollouts: {dispositions}")
    print(f"gain over uniform: {gain.gain:.2f}, 95 % interval {gain.low:.2f} to {gain.high:.2f}")
    print(allocator.explain("prompt-0"))
