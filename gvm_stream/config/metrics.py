"""The keys of the [metrics] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gvm_stream.config.section import Section

TrackerName = Literal["tensorboard", "wandb", "trackio"]


class MetricsSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    host: str = "127.0.0.1"
    """Network interface of the Prometheus endpoints."""
    port: Annotated[int, Meta(ge=0, le=65000)] = 9400
    """First port tried for the Prometheus endpoint. Each process takes the next free one. 0 means no endpoints."""
    trackers: tuple[TrackerName, ...] = ()
    """Experiment trackers that also get the metrics of allocator and learner after every batch: tensorboard, wandb,
    trackio. Each needs the extra of its name. W&B follows your own mode (WANDB_MODE); without a login or a server it
    writes offline."""
    timeline: bool = False
    """Write `timeline.json` into the run directory: what every process did when, with the learner's kernels for three
    batches. Perfetto opens it."""
