"""`stream_batches` makes the calls of `ask`, `tell` and `commit` for a training loop.

Each attempt is a task, and starts its successors when it ends. At most `concurrency` of them run, and the responses of
at most `max_lag` + 1 batches are held. A task never raises: its error waits until the loop asks for a batch, so that no
training step is cancelled halfway.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Self

import anyio
import anyio.lowlevel
import numpy as np

from gvm_stream.allocator.driver.caller import Returned, RolloutCaller, RolloutFunction
from gvm_stream.allocator.driver.records import TrainingBatch, WeightedRollout, outcome_of
from gvm_stream.allocator.monitoring.reward_watch import RewardWatch
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import Cancelled, ClosedGroup, Outcome, WorkItem
from gvm_stream.errors import DeadEngineError

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

log = logging.getLogger(__name__)

MAX_EMPTY_BATCHES = 10
"""Number of batches in a row without a single verdict at which the verifier counts as dead."""


@asynccontextmanager
async def stream_batches(
    allocator: OnlineAllocator,
    rollout: RolloutFunction,
    *,
    concurrency: int = 64,
    timeout_s: float = 600.0,
    patience_s: float = 30.0,
) -> AsyncIterator[BatchStream]:
    """Run the rollouts that an allocator asks for, and give batches to train on. It works under asyncio and trio.

    Example:

    ```python
    import asyncio
    import random

    from gvm_stream.allocator import OnlineAllocator, RolloutResult, Settings, stream_batches

    async def rollout(prompt):
        return RolloutResult(reward=random.random() < 0.5, response="any object", tokens=20)

    async def main():
        allocator = OnlineAllocator(Settings(prompts_per_step=2, steps=3), seed=0)
        allocator.add(["a", "b", "c", "d"])
        async with stream_batches(allocator, rollout) as batches:
            async for batch in batches:
                ...  # the loss is the sum of -r.factor * pi(r.response) / sampler(r.response) for r in batch.rollouts

    asyncio.run(main())
    ```

    A batch is committed when the loop asks for the next one, or leaves the block without an exception. The engine must
    have the new weights by then. While the loop's body awaits, up to `Settings.max_lag` further batches are sampled.

    Leaving the block cancels all rollouts and waits for them. The next stream on this allocator, or on one that has
    loaded its state, samples the uncommitted batches again.

    Args:
        allocator: An allocator with prompts. Leave its `ask`, `tell` and `commit` to the stream.
        rollout: An async function that samples and scores one response to a prompt id. It returns a reward, None for no
            verdict, or a `RolloutResult`. If it raises, it is called again. It is given up after
            `Settings.max_attempts` calls or more, once the prompt keeps failing while others work in its place. The
            results of those control calls are discarded.
            Cancellation is anyio's: clean-up that awaits needs `anyio.CancelScope(shield=True)`.
        concurrency: Greatest number of calls of `rollout` at a time. A busy engine gets fewer.
        timeout_s: Seconds after which a call is cancelled and counts as failed; `math.inf` for never. Only the time in
            which the loop waits for a batch counts. The retry replaces a slow response, which biases the gradient, so
            time-outs are logged as warnings.
        patience_s: Seconds of such waiting for which an engine that fails on all prompts may recover. It is probed
            with at least three further calls, whose results are discarded. Running calls get `timeout_s`.

    Yields:
        The batches, until `Settings.steps` is reached. Those without any verdict are skipped.

    Raises:
        DeadEngineError: If the engine does not recover, or 10 batches in a row have no verdict.
        ValueError: For an argument or a result that is out of range, or if there is no prompt to sample.
        TypeError: If `rollout` is not async.
    """
    if not (hasattr(concurrency, "__index__") and concurrency >= 1):
        raise ValueError(f"concurrency = {concurrency!r} must be an integer of at least 1")
    if not (timeout_s > 0 and patience_s >= 0):
        raise ValueError(f"timeout_s = {timeout_s} must be above 0, and patience_s = {patience_s} at least 0")
    allocator.redo_uncommitted()
    try:
        async with anyio.create_task_group() as tasks:
            caller = RolloutCaller(allocator, rollout, timeout_s, patience_s)
            batches = BatchStream(allocator, caller, tasks, int(concurrency))
            try:
                yield batches
                batches.commit()
            finally:
                batches._close()
    except BaseExceptionGroup as group:
        if len(group.exceptions) > 1:
            raise
        error = group.exceptions[0]
    else:
        return
    finally:
        allocator.redo_uncommitted()
    raise error  # outside of the handler, so that it keeps its own context


class BatchStream:
    """The async iterator of `TrainingBatch` that `stream_batches` gives. One task at a time may read it."""

    def __init__(self, allocator: OnlineAllocator, caller: RolloutCaller, tasks: TaskGroup, concurrency: int) -> None:
        self._allocator, self._caller, self._tasks, self._concurrency = allocator, caller, tasks, concurrency
        self._running: dict[tuple[int, int], anyio.CancelScope] = {}
        self._responses: dict[int, object] = {}
        """Responses that may be trained on, by rollout id."""
        self._training: TrainingBatch | None = None
        self._error: Exception | None = None
        self._watch = RewardWatch()
        self._changed = anyio.Event()
        self._reading = anyio.ResourceGuard("reading from")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TrainingBatch:
        with self._reading, self._caller.clock.running():
            self.commit()
            for _ in range(MAX_EMPTY_BATCHES):
                step = self._allocator.committed_steps
                batch = self._assemble(step, await self._groups(step))
                if batch.rollouts:
                    self._training = batch
                    return batch
                log.warning("skipping batch %d: none of its rollouts has a verdict", step)
                self._allocator.commit(step, self._allocator.version, {})
        raise DeadEngineError(f"{MAX_EMPTY_BATCHES} batches in a row have no verdict") from self._caller.last_error

    def commit(self) -> None:
        """Commit the current batch now instead of after the loop's body, so that the allocator's `state_dict()`,
        `variance` and `gain` include it."""
        batch, self._training = self._training, None
        if batch is not None:
            dispositions = defaultdict(list)
            for group in self._allocator.batch(batch.step) or ():
                for member in group.members:
                    dispositions[member.disposition].append(member.rollout_id)
            self._allocator.commit(batch.step, self._allocator.version + 1, dispositions)

    async def _groups(self, step: int) -> tuple[ClosedGroup, ...]:
        self._launch()
        await anyio.lowlevel.checkpoint()  # lets the new rollouts begin even if this batch is ready
        while self._error is None:
            if (groups := self._allocator.batch(step)) is not None:
                return groups
            steps = self._allocator.settings.steps
            if steps is not None and step >= steps:
                raise StopAsyncIteration
            if not self._running:
                if not self._allocator.can_issue(self._allocator.version):  # it was closed
                    raise StopAsyncIteration
                raise ValueError(
                    f"no prompt can be sampled: {len(self._allocator.prompts.ids)} were added to the allocator, "
                    f"{len(self._allocator.quarantined)} are quarantined"
                ) from self._caller.last_error
            self._changed = anyio.Event()
            await self._changed.wait()
        raise self._error

    def _assemble(self, step: int, groups: tuple[ClosedGroup, ...]) -> TrainingBatch:
        self._watch.observe(np.array([member.accepted for group in groups for member in group.members], bool))
        prompts = self._allocator.prompts_in(step)
        rollouts = tuple(
            WeightedRollout(
                prompt=group.prompt,
                response=self._responses.pop(member.rollout_id),
                reward=member.reward,
                factor=group.weight * member.coefficient / prompts,
                lag=self._allocator.version - member.oldest_version,
                rollout_id=member.rollout_id,
            )
            for group in groups
            for member in group.members
        )
        return TrainingBatch(step=step, rollouts=rollouts, groups=groups)

    def _launch(self) -> None:
        if self._error is None:
            for item in self._allocator.ask(self._concurrency - len(self._running), self._allocator.version):
                scope = self._running[item.rollout_id, item.attempt] = anyio.CancelScope()
                self._tasks.start_soon(self._run, item, scope)

    async def _run(self, item: WorkItem, scope: anyio.CancelScope) -> None:
        result: Returned | Outcome = Cancelled(reason="its group has ended")
        try:
            with scope:
                if not scope.cancel_called:
                    result = await self._caller.attempt(item)
            del self._running[item.rollout_id, item.attempt]
            if self._error is not None:
                return  # told as cancelled, it would close its group with the fast rollouts only
            if isinstance(result, Returned):
                rollout, seconds, version = result
                self._tell(item, outcome_of(rollout, seconds, version, self._allocator.version), rollout.response)
            else:
                self._tell(item, result)
            self._launch()
        except Exception as error:
            self._stop(error)
        self._changed.set()

    def _tell(self, item: WorkItem, outcome: Outcome, response: object = None) -> None:
        try:
            told = self._allocator.tell(item.rollout_id, item.attempt, outcome)
        except ValueError as error:
            error.add_note(f"in the result of the rollout function for prompt {item.prompt!r}")
            raise
        if told.kept:
            self._responses[item.rollout_id] = response
        for group in told.closed:
            for rollout_id in group.unused:
                del self._responses[rollout_id]
            for key in group.cancel:
                self._running[key].cancel()

    def _stop(self, error: Exception) -> None:
        """Cancel all rollouts. Further requests for a batch raise the first such error."""
        if self._error is None:
            self._error = error
        for scope in self._running.values():
            scope.cancel()
        self._responses.clear()
        self._changed.set()

    def _close(self) -> None:
        self._training = None
        self._stop(RuntimeError("batches can only be read within `async with stream_batches(...)`"))
