"""The metrics of one process. Its loops add to plain numbers, and a collector reads them at every scrape."""

from __future__ import annotations

import math
import shutil
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from threading import Lock

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from gvm_stream.config import MetricsSection
from gvm_stream.stream.metrics.endpoint import serve
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.metrics.table import TABLE, Role, Spec

PROGRESS = "gvm_last_progress_timestamp_seconds"


class _Histogram:
    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds, self.counts, self.sum = bounds, [0] * (len(bounds) + 1), 0.0

    def buckets(self) -> list[tuple[str, float]]:
        """Return pairs of an upper bound and the number of values up to it, because Prometheus counts cumulatively."""
        return list(zip(map(floatToGoString, (*self.bounds, math.inf)), accumulate(self.counts), strict=True))


class Metrics(Collector):
    """The metrics of one process, in a registry of its own. Every series of the process's role exists from the start.

    Counting needs no lock and no object of the client library: a single thread writes each series, and the thread of a
    scrape reads it. Unknown names and labels raise KeyError.
    """

    def __init__(self, role: Role) -> None:
        self.role = role
        self._specs = [spec for spec in TABLE if spec.role in (role, "every")]
        self._counters: dict[tuple[str, str], float] = {}
        self._gauges: dict[tuple[str, str], float] = {}
        self._histograms: dict[str, _Histogram] = {}
        self._process = ProcessCollector("gvm", registry=None)
        self._named: dict[str, tuple[str, ...]] = {}
        self._readers: list[Callable[[], None]] = [self._read_process, self._count_time]
        self._timed: dict[str, float] = {}
        """Time up to which each counter in `timing` has counted."""
        self._timed_lock = Lock()
        for spec in self._specs:
            if spec.kind == "histogram":
                self._histograms[spec.name] = _Histogram(spec.buckets)
            else:
                series = self._counters if spec.kind == "counter" else self._gauges
                series.update({(spec.name, value): spec.start for value in self._values(spec)})
        self.progress()
        self.registry = CollectorRegistry()
        self.registry.register(self)

    def count(self, name: str, amount: float = 1.0, label: str = "") -> None:
        """Add `amount` to a counter. An amount that is negative or not finite is ignored."""
        if 0 <= amount < math.inf:
            self._counters[name, label] += amount

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Add the seconds of the block to a counter as they pass. Added at its end, they would give a rate above 1."""
        with self._timed_lock:
            self._timed[name] = time.monotonic()
        try:
            yield
        finally:
            with self._timed_lock:
                self.count(name, time.monotonic() - self._timed.pop(name))

    def total(self, name: str, value: float, label: str = "") -> None:
        """Set a counter to a sum that is kept elsewhere and never decreases."""
        self._put(self._counters, name, label, value)

    def set(self, name: str, value: float, label: str = "") -> None:
        """Set a gauge. Use NaN if its value is not known."""
        self._put(self._gauges, name, label, value)

    def name_labels(self, name: str, values: Iterable[str]) -> None:
        """Let the label of a gauge have these values, which the configuration names."""
        start = next(spec.start for spec in self._specs if spec.name == name)
        self.set_all(name, dict.fromkeys(values, start))

    def set_all(self, name: str, values: Mapping[str, float]) -> None:
        """Replace the series of a gauge whose label has no fixed values."""
        gone = set(self._named.get(name, ())) - values.keys()
        self._gauges.update({(name, label): value for label, value in values.items()})
        self._named[name] = tuple(values)
        for label in gone:
            del self._gauges[name, label]

    def observe(self, name: str, value: float) -> None:
        """Add a value to a histogram, unless it is not finite: the sum would never be finite again."""
        if math.isfinite(value):
            histogram = self._histograms[name]
            histogram.counts[bisect_left(histogram.bounds, value)] += 1
            histogram.sum += value

    def observe_counts(self, name: str, counts: Mapping[int, int] | Mapping[float, int]) -> None:
        """Add finite values to a histogram. `counts` maps each to its number of occurrences."""
        histogram = self._histograms[name]
        for value, number in counts.items():
            histogram.counts[bisect_left(histogram.bounds, value)] += number
            histogram.sum += value * number

    def progress(self, seconds_ago: float = 0.0) -> None:
        self._gauges[PROGRESS, self.role] = time.time() - seconds_ago

    def at_scrape(self, read: Callable[[], None]) -> None:
        """Call `read`, which must be quick, before every scrape and in its thread, to set what nothing else sets."""
        self._readers.append(read)

    def watch_disk(self, folder: Path) -> None:
        """Show the free space of the file system that has `folder`. The folder must exist."""
        self.at_scrape(lambda: self.set("gvm_disk_free_bytes", shutil.disk_usage(folder).free, self.role))

    def scalars(self) -> dict[str, float]:
        """Return all known values by their names in Prometheus: `name` or `name/label` for counters and gauges, and
        `name_sum` and `name_count` for histograms."""
        self._read()
        exposed = {spec.name: spec.exposed for spec in self._specs}
        found = {}
        for (name, label), value in (*self._counters.items(), *self._gauges.items()):
            if math.isfinite(value):
                found[f"{exposed[name]}/{label}" if label else exposed[name]] = float(value)
        for name, histogram in self._histograms.items():
            found[f"{name}_sum"], found[f"{name}_count"] = histogram.sum, float(sum(histogram.counts))
        return found

    def collect(self) -> Iterator[Metric]:
        self._read()
        yield from map(self._family, self._specs)

    @contextmanager
    def serve(self, config: MetricsSection, health: Health) -> Iterator[int]:
        """Serve /metrics, /healthz and /readyz, as `endpoint.serve` does."""
        with serve(config, self.registry, health) as port:
            yield port
            self.set("gvm_process_ended", 1, self.role)

    def _put(self, series: dict[tuple[str, str], float], name: str, label: str, value: float) -> None:
        if (name, label) not in series:
            raise KeyError(f"gvm_stream.stream.metrics.TABLE has no {name} with label {label!r} for role {self.role}")
        series[name, label] = value

    def _read(self) -> None:
        for read in self._readers:
            read()

    def _count_time(self) -> None:
        with self._timed_lock:
            now = time.monotonic()
            for name, since in self._timed.items():
                self.count(name, now - since)
                self._timed[name] = now

    def _read_process(self) -> None:
        for family in self._process.collect():
            key, value = (family.name, self.role), family.samples[0].value
            for series in (self._counters, self._gauges):
                if key in series:
                    series[key] = value

    def _family(self, spec: Spec) -> Metric:
        labels = (spec.label,) if spec.label else ()
        if spec.kind == "histogram":
            histogram = self._histograms[spec.name]
            family = HistogramMetricFamily(spec.name, spec.help)
            family.add_metric((), histogram.buckets(), histogram.sum)
            return family
        made: CounterMetricFamily | GaugeMetricFamily
        if spec.kind == "counter":
            made, series = CounterMetricFamily(spec.name, spec.help, labels=labels), self._counters
        else:
            made, series = GaugeMetricFamily(spec.name, spec.help, labels=labels), self._gauges
        for value in self._values(spec):
            made.add_metric((value,) if labels else (), series.get((spec.name, value), spec.start))
        return made

    def _values(self, spec: Spec) -> tuple[str, ...]:
        if spec.role == "every":
            return (self.role,)
        return (spec.values or self._named.get(spec.name, ())) if spec.label else ("",)
