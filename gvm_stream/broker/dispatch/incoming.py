"""Checks the rollouts that producers report, and turns them into results for the journal."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np
import xxhash

from gvm_stream.allocator.types import (
    Cancelled,
    Expired,
    Failed,
    Outcome,
    Scored,
)
from gvm_stream.broker.history.missing_verdicts import MissingVerdicts
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import (
    AttemptResult,
)
from gvm_stream.common.reward_signal import MAX_EXPLANATION
from gvm_stream.config import Config
from gvm_stream.sample import is_evaluation
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import Payload
from gvm_stream.stream.protocol.rollout_check import open_rollouts

_FLOAT32 = np.dtype("<f4")


class IncomingRollouts:
    def __init__(self, config: Config, state: RunState, missing: MissingVerdicts) -> None:
        self._config, self._state, self._missing = config, state, missing
        self._max_tokens = config.sampling.max_tokens
        self._eval_max_tokens = config.eval_sampling.max_tokens
        self._learner_measures = config.learner.energies != "off"
        """True if the learner measures gradient norms. The producers' estimates are then not used, because they are
        in another unit."""

    def max_tokens(self, rollout_id: int) -> int:
        return self._eval_max_tokens if is_evaluation(rollout_id) else self._max_tokens

    def results(
        self, peer: Peer, rollouts: Sequence[m.Rollout], *, stopping: bool
    ) -> tuple[list[AttemptResult], list[str]]:
        """Return a result for each rollout, and what is wrong with those that cannot be used. These count as failed,
        and so does the rest of their group if it is judged as a whole."""
        problems: list[str] = []
        results, invalid = [], set()
        newest, last_attempt = self._state.newest_version, self._config.allocation.max_attempts - 1
        for rollout, (payload, problem) in zip(rollouts, open_rollouts(rollouts), strict=True):
            rollout_id, digest = rollout.rollout_id, 0
            outcome: Outcome = rollout.outcome
            max_tokens = self._max_tokens if self._max_tokens == self._eval_max_tokens else self.max_tokens(rollout_id)
            if outcome.tokens > max_tokens:
                problem = f"{outcome.tokens} tokens, sampling.max_tokens is {max_tokens}"
            item = self._state.item(rollout_id)
            item = item if item and item.attempt == rollout.attempt else None
            if item and type(outcome) is Scored and not item.min_version <= outcome.oldest_version <= newest:
                problem = problem or f"policy version {outcome.oldest_version}, expected {item.min_version} to {newest}"
            if problem:
                problems.append(f"rollout {rollout_id} of {peer.label}: {problem}")
                invalid.add(self._state.group_of(rollout_id))
                outcome = Failed(reason=problem, tokens=max(0, min(outcome.tokens, max_tokens)))
            elif payload is not None:
                digest = xxhash.xxh3_64_intdigest(payload.tokens)
                assert isinstance(outcome, Scored), "only a scored rollout has a payload"
                outcome = msgspec.structs.replace(
                    outcome,
                    entropy=_entropy(payload, outcome.tokens),
                    grad_sq_norm=None if self._learner_measures else outcome.grad_sq_norm,
                )
            elif (type(outcome) is Cancelled and stopping) or (type(outcome) is Failed and (stopping or peer.outage)):
                outcome = Expired(reason="the run was interrupted", tokens=outcome.tokens, interrupted=True)
            if item and not is_evaluation(rollout_id):
                self._missing.see(item.step, outcome, last_attempt=item.attempt >= last_attempt)
            rejected = rollout.rejected[: m.MAX_ANSWER_CHARACTERS]
            details = rejected, rollout.parts, rollout.guessed, rollout.error[:MAX_EXPLANATION]
            results.append(AttemptResult(rollout_id, rollout.attempt, outcome, digest, *details))
        for position, result in enumerate(results if any(invalid) else ()):
            if self._state.group_of(result.rollout_id) in invalid:
                failed = Failed(reason="a rollout of its group cannot be used", tokens=result.outcome.tokens)
                results[position] = AttemptResult(result.rollout_id, result.attempt, failed)
        return results, problems


def _entropy(payload: Payload, sampled: int) -> float | None:
    """Return the mean of -log pi over the tokens that a policy has sampled; the log-probs of all others are 0."""
    total = float(np.add.reduce(np.frombuffer(payload.logprobs, _FLOAT32)))
    return max(-total / sampled, 0.0) if sampled else None
