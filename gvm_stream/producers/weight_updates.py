"""Keeps a producer's engine at the newest weights, and out of work while its log-probs differ from the learner's."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path

import trio

from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.logs import set_version
from gvm_stream.config import Config
from gvm_stream.errors import ModelError, WeightsError, WeightsGone
from gvm_stream.producers.engine_thread import EngineThread, WeightsFailed, WeightsLoaded
from gvm_stream.producers.relay import Relay
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.health import PATIENCE_S
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.weights.gpu_handle import ENGINES, handle_in, is_replaced, wanting_files
from gvm_stream.stream.weights.source import AnnouncedFile, WeightsSource

log = logging.getLogger(__name__)

LOAD_ATTEMPTS = 5
"""Number of failed weight updates in a row after which the producer gives up. Those within one heartbeat count once,
or a fast learner would make a short fault the last."""
NO_VERSION = "no version is in force: "
TOLERANCE = {"float32": 1e-3, "float16": 0.025, "bfloat16": 0.1}
"""Mean difference of the canary's log-probs in nats that always passes, by `model.dtype`."""
TF32_TOLERANCE = 0.02
"""Canary tolerance in nats for float32 if the learner runs on a GPU, where it multiplies in TF32."""
ROUNDINGS = 2.0
"""Multiple of `Canary.rounding` that is accepted if it exceeds the tolerance."""
FLOAT32_ROUNDINGS = 5.0
"""That multiple in float32, where the order of a sum matters too, and a wrong tensor makes a thousand times as much."""


def canary_tolerance(config: Config, canary: m.Canary | None) -> float:
    """Return the largest accepted mean difference of the canary's log-probs, in nats."""
    device = canary.device if canary and canary.device else config.learner.device
    tf32 = config.model.dtype == "float32" and device.startswith("cuda")
    min_tolerance = TF32_TOLERANCE if tf32 else TOLERANCE[config.model.dtype]
    roundings = FLOAT32_ROUNDINGS if config.model.dtype == "float32" and not tf32 else ROUNDINGS
    return config.producer.canary_tolerance or max(min_tolerance, roundings * canary.rounding if canary else 0.0)


class WeightUpdates:
    """Loads announced weights into the engine and checks the canary.

    `ready` is awaited when the engine may take work: after the first weights, and when a quarantine ends. `loaded` is
    awaited with the version after every other update. `quarantine` is awaited with the version and the reason when the
    engine's log-probs are not those of the learner.
    """

    def __init__(
        self,
        config: Config,
        engine: EngineThread | Relay,
        weights: WeightsSource | AnnouncedFile,
        metrics: Metrics,
        *,
        ready: Callable[[], Awaitable[None]],
        loaded: Callable[[int], Awaitable[None]],
        quarantine: Callable[[int, str], Awaitable[None]],
    ) -> None:
        self._config, self._engine, self._weights, self._metrics = config, engine, weights, metrics
        self._ready, self._loaded, self._quarantine = ready, loaded, quarantine
        self._news, self._adapters = trio.Event(), config.sends_adapters
        self._outcomes, self._outcome = trio.open_memory_channel[WeightsLoaded | WeightsFailed](1)
        self.wanted: m.WeightsInfo | None = None
        self.version = -1
        """Policy version that the engine has loaded and whose canary was right; -1 if there is none."""
        self.loading_since = -math.inf
        """Start time of the running update; -inf if there is none."""
        self._taking_work = self._again = False
        self._gone_since = math.inf
        """Time since which the announced weights have been missing."""
        self._file_request = ExitStack()
        """Holds `wanting_files`."""
        self._needs_files = False
        """True once weights on the learner's GPU have failed."""

    def want(self, weights: m.WeightsInfo | None) -> None:
        # A run that is resumed with another `producer.weights` first announces the last file of the other kind.
        if weights is not None and bool(weights.canary and weights.canary.adapter) == self._adapters:
            self.wanted = weights
            self._news.set()

    def load_again(self) -> None:
        self._again = True
        self._news.set()

    async def take(self, outcome: WeightsLoaded | WeightsFailed) -> None:
        await self._outcomes.send(outcome)

    async def run(self) -> None:
        """Load new weights whenever there are some. Raise `ModelError` after `LOAD_ATTEMPTS` failures in a row."""
        with self._file_request:
            await self._follow()

    async def _follow(self) -> None:
        failures, counted_at, first, reported = 0, -math.inf, True, ""
        while True:
            wanted = self.wanted
            if wanted is None or (wanted.version == self.version and not self._again):
                await self._wait_for_change()
                continue
            self._again, self.loading_since = False, trio.current_time()
            with timeline.span(timeline.MAIN, "update weights", version=wanted.version):
                problem = await self._load_or_ask_for_file(wanted)
            self.loading_since = -math.inf
            if problem is None:
                self._again = True
                while self.wanted == wanted:
                    await self._wait_for_change()
                continue
            if not problem:
                failures = 0
                await self._adopt_version(wanted.version)
                continue
            if first and problem.startswith(NO_VERSION):
                # The learner may have deleted them while the engine started. Newer ones are then in unread messages.
                first = False
                await trio.sleep(self._config.stream.heartbeat_s)
                if self.wanted != wanted:
                    continue
            self._again = True  # also if it is the version in force, which the engine has asked for
            now, stream = trio.current_time(), self._config.stream
            # The learner replaces deleted weights after its batch. An engine without any may not see its files.
            patient = self.version >= 0 and self._gone_since <= now < self._gone_since + stream.progress_s
            if now >= counted_at + stream.heartbeat_s and not patient:
                failures, counted_at = failures + 1, now
            if not (patient and problem == reported):
                log.warning("%s", reported := problem)
            if failures >= LOAD_ATTEMPTS:
                raise ModelError(f"weights could not be updated {failures} times in a row: {problem}")
            with trio.move_on_after(self._config.stream.heartbeat_s):  # newer weights end the wait before a retry
                await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        await self._news.wait()
        self._news = trio.Event()

    async def _adopt_version(self, version: int) -> None:
        self.version = version
        self._metrics.set("gvm_engine_version", version)
        set_version(version)
        if self._taking_work:
            await self._loaded(version)
        else:
            self._taking_work = True
            self._metrics.set("gvm_engine_quarantined", 0)
            await self._ready()

    async def _loaded_or_not(self, version: int) -> WeightsLoaded | WeightsFailed:
        """Wait for the engine until it has computed nothing for `stream.progress_s`. The self-test, most of which runs
        outside the engine, has as long as the loading of a model."""
        stream, activity = self._config.stream, self._engine.activity
        started = active_at = trio.current_time()
        while (left_s := active_at + stream.progress_s - trio.current_time()) > 0:
            with trio.move_on_after(min(left_s, stream.heartbeat_s)):
                return await self._outcome.receive()
            now = trio.current_time()
            if self._engine.activity != activity or (self._engine.testing and now - started < PATIENCE_S):
                activity, active_at = self._engine.activity, now
        raise ModelError(f"the engine has not taken the weights of version {version} for {stream.progress_s:g} s")

    async def _load_or_ask_for_file(self, info: m.WeightsInfo) -> str | None:
        """Return what `_load` does, or None if the learner is about to publish other weights in the place of these."""
        folder, handle = Path(info.path).parent, await trio.to_thread.run_sync(handle_in, Path(info.path))
        if not handle:
            problem = await self._load(info)
            if not self._needs_files:
                self._file_request.close()
            return problem
        is_tested, engine = self.version >= 0, self._config.producer.engine  # the self-test reads a file
        if is_tested and engine in ENGINES and not self._needs_files:
            if not (problem := await self._load(info)):
                return ""
            if self.version >= 0 and is_replaced(handle, folder):
                return None
            log.info("from now on, this engine takes its weights from files: %s", problem)
        self._needs_files |= is_tested or engine not in ENGINES
        try:
            self._file_request.enter_context(wanting_files(folder))
        except WeightsError as error:
            return f"{NO_VERSION * (self.version < 0)}{error}"
        return None

    async def _load(self, info: m.WeightsInfo) -> str:
        """Load these weights and return what went wrong, or an empty string."""
        started = trio.current_time()
        kept = f"version {self.version} stays in force: " if self.version >= 0 else NO_VERSION
        try:
            async with self._weights.local(info) as path:
                self._engine.load_weights(path, info.version, info.canary)
                outcome = await self._loaded_or_not(info.version)
        except WeightsError as error:
            self._gone_since = min(self._gone_since, started) if isinstance(error, WeightsGone) else math.inf
            return f"{kept}{error}"
        self._gone_since = math.inf
        if isinstance(outcome, WeightsFailed):
            return kept + outcome.reason
        self._metrics.observe("gvm_weight_update_seconds", trio.current_time() - started)
        self._metrics.observe("gvm_weight_stall_seconds", outcome.seconds)
        if outcome.difference is None:
            return ""
        self._metrics.set("gvm_canary_difference", outcome.difference)
        tolerance = canary_tolerance(self._config, info.canary)
        if outcome.difference <= tolerance:
            return ""
        reason = (
            f"with the weights of version {info.version} the engine's log-probs of the canary differ from the "
            f"learner's by {outcome.difference:.3g} nats on average, at most {tolerance:.3g} are expected "
            "(producer.canary_tolerance sets this limit)"
        )
        self.version, self._taking_work = -1, False
        self._metrics.set("gvm_engine_quarantined", 1)
        await self._quarantine(info.version, reason)
        return f"quarantined: {reason}"
