"""Gets the verdicts on finished responses, and makes rollouts of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import trio

from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy
from gvm_stream.allocator.types import Scored, Unscorable
from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.start_failures import report_working
from gvm_stream.config import Config
from gvm_stream.producers.delivery import Delivery
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.verdict_waits import Holds
from gvm_stream.producers.whole_groups import ComparisonWatch, Ended
from gvm_stream.sample import is_evaluation
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.kept_tokens import encode_kept
from gvm_stream.stream.protocol.payload import pack, sampled_spans
from gvm_stream.verify.outages.scoring import Asked, ask_together, can_go_down, score
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.text_match import answer_text
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

Decode = Callable[[Sequence[int]], str]
ANSWER_TOKENS = 64
"""Number of tokens at the end of a response in which its answer is looked for."""


class Verdicts:
    def __init__(
        self,
        config: Config,
        pool: VerifierPool,
        decode: Decode,
        metrics: Metrics,
        delivery: Delivery,
        *,
        version: Callable[[], int],
        returned: Callable[[Request, Completion], m.Rollout],
    ) -> None:
        """`version` gives the policy version in use, and `returned` the rollout of a response that is released."""
        self._config, self._pool, self._decode, self._metrics = config, pool, decode, metrics
        self._delivery, self._version, self._returned = delivery, version, returned
        self._holds, self._clock, self._closing = Holds(), pool.outages.clock, False
        self._judge_usage = (0, 0)
        """Calls and tokens of the judge that rollouts have reported."""
        self.comparisons = ComparisonWatch(pool)
        self.pending: dict[tuple[int, int], Ended] = {}
        """The responses that wait for a verdict, by rollout id and attempt."""

    @property
    def outage(self) -> m.RewardOutage | None:
        outages = self._pool.outages
        return m.RewardOutage(reason=outages.reason, fatal=bool(outages.fatal)) if outages.reason else None

    def time(self) -> m.VerifierTime:
        if not (self._holds.ids or self._pool.outages.held):
            self._clock.read_pool(counts=True)
        workers = self._pool.workers
        return m.VerifierTime(seconds=self._clock.seconds, verdicts=self._clock.verdicts, workers=workers)

    async def each(self, finished: Sequence[Ended]) -> None:
        """Judge responses that ended together, and report each as soon as its verdict is known."""
        started, items = self._begin(finished)
        plain: list[int] = []
        async with trio.open_nursery() as nursery:
            begun = ask_together(self._pool, items, nursery.start_soon)
            for index, item in enumerate(items):
                if can_go_down(self._pool.settings, item.kind):
                    nursery.start_soon(self._score, [finished[index]], [item], (), started, begun.get(index))
                else:
                    plain.append(index)

            def take(at: int, verdict: Verdict) -> None:
                ended, item = finished[plain[at]], items[plain[at]]
                if not is_evaluation(ended[0].id):
                    self._end([ended], [verdict], started)
                else:  # which counts even a response on which the verifier hangs
                    nursery.start_soon(self._score, [ended], [item], (), started, partial(_known, verdict))

            with self._pool.errors.scoring():
                await self._pool.verify([items[index] for index in plain], take)
        if self._config.verifier.group == "auto" and not self.outage:
            await self.comparisons.see(items)

    async def together(self, group: Sequence[Ended], comparing: Sequence[str]) -> None:
        started, items = self._begin(group)
        await self._score(group, items, comparing, started)

    def report(self, finished: Sequence[Ended], verdicts: Sequence[Verdict]) -> None:
        self._delivery.put(*[self._judged(*pair, verdict) for pair, verdict in zip(finished, verdicts, strict=True)])

    def release(self, ids: Iterable[int]) -> None:
        """Return these responses without a verdict: at once in an outage, and otherwise unless it comes soon."""
        self._holds.release(ids, 0.0 if self.outage else self._config.stream.silence_s / 2)

    def close(self) -> None:
        """Release all responses, later ones included."""
        self._closing = True
        self.release(self._holds.ids)

    def _begin(self, finished: Sequence[Ended]) -> tuple[float, list[VerifyItem]]:
        if finished and not self.pending:
            timeline.begin("verifier", "verdicts")
        self.pending.update(((pair[0].id, pair[0].attempt), pair) for pair in finished)
        return trio.current_time(), [done.item(request.judged, self._decode) for request, done in finished]

    async def _score(
        self,
        finished: Sequence[Ended],
        items: Sequence[VerifyItem],
        comparing: Sequence[str],
        started: float,
        first: Asked | None = None,
    ) -> None:
        verdicts, ids = None, [request.id for request, _ in finished]
        with self._holds.hold(ids):
            if self._closing:
                self.release(ids)
            own = [completion.verdict for _, completion in finished]  # a failed episode leaves its group
            asked = [item for item, verdict in zip(items, own, strict=True) if not verdict]
            evaluation = is_evaluation(ids[0])
            scored = iter(
                await score(self._pool, asked, comparing, evaluation=evaluation, first=first) if asked else ()
            )
            verdicts = [verdict or next(scored) for verdict in own]
        self._end(finished, verdicts, started)

    def _end(self, finished: Sequence[Ended], verdicts: Sequence[Verdict] | None, started: float) -> None:
        for request, _ in finished:
            self.pending.pop((request.id, request.attempt), None)
            if verdicts:
                self._metrics.observe("gvm_verify_seconds", self._clock.since(started))
        if not self.pending:
            timeline.end("verifier")
        if verdicts:
            self.report(finished, verdicts)
        else:
            self._delivery.put(*[self._returned(*pair) for pair in finished])

    def _judged(self, request: Request, completion: Completion, verdict: Verdict) -> m.Rollout:
        report_working()
        seconds = self._clock.since(request.submitted_at)
        self._metrics.observe("gvm_rollout_seconds", seconds)
        tokens, truncated = completion.sampled.size, completion.finish == "length"
        payload = pack(
            completion.tokens.astype("<i4").tobytes(),
            completion.logprobs.astype("<f4").tobytes(),
            completion.spans,
            truncated=truncated,
            answers=completion.answers,
            kept=encode_kept(completion.kept),
        )
        extra, (calls, read) = completion.extra_tokens, self._judge_usage
        self._judge_usage = self._pool.stats.judge_calls, self._pool.stats.judge_tokens
        usage = self._judge_usage[0] - calls, self._judge_usage[1] - read
        if not isinstance(verdict, VerdictScored):
            self._metrics.count("gvm_verdicts", label="unscorable")
            self._metrics.count("gvm_unscorable", label=verdict.cause)
            outcome = Unscorable(reason=verdict.reason, tokens=tokens, seconds=seconds)
            return m.Rollout(
                rollout_id=request.id,
                attempt=request.attempt,
                outcome=outcome,
                payload=payload,
                extra_tokens=extra,
                judge_usage=usage,
            )
        success = verdict.accepted and not completion.stand_in
        versions = [version for version, _, _ in sampled_spans(completion.spans)] or [self._version()]
        self._metrics.observe("gvm_response_tokens", tokens)
        self._metrics.count("gvm_rollouts_truncated", truncated)
        self._metrics.count("gvm_verdicts", label="right" if success else "wrong")
        return m.Rollout(
            rollout_id=request.id,
            attempt=request.attempt,
            outcome=Scored(
                reward=verdict.reward,
                success=success,
                stand_in=completion.stand_in or bool(verdict.error),
                tokens=tokens,
                seconds=seconds,
                oldest_version=min(versions),
                newest_version=max(versions),
                truncated=truncated,
                grad_sq_norm=grad_sq_norm_proxy(completion.sampled),
                extra_cost=completion.extra_cost
                + extra
                + self._config.verifier.judge.token_cost * verdict.judge_tokens,
            ),
            payload=payload,
            extra_tokens=extra,
            parts=verdict.parts,
            guessed=verdict.guessed,
            explanation=verdict.explanation,
            judge_usage=usage,
            rejected="" if verdict.accepted else self._answer(completion, verdict)[: m.MAX_ANSWER_CHARACTERS],
            error=verdict.error,
        )

    def _answer(self, completion: Completion, verdict: VerdictScored) -> str:
        """Return the answer that the verifier has extracted. If a reward of the user names none, return the end of the
        response's last line, by which equal answers are known as well."""
        if verdict.extracted or verdict.expected or completion.finish == "length":
            return verdict.extracted
        ending = self._decode(completion.last_turn[-ANSWER_TOKENS:].tolist())
        last_line = (answer_text(ending, self._config.verifier.answer_marker) or ending).strip().rpartition("\n")[2]
        return last_line.rpartition("####")[2].strip()[-m.MAX_ANSWER_CHARACTERS :]


async def _known(verdict: Verdict) -> list[Verdict]:
    return [verdict]
