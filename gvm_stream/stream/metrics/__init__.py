"""Metrics that a process serves to Prometheus: the table of all metrics, and the values of one process."""

from gvm_stream.stream.metrics.registry import Metrics as Metrics
from gvm_stream.stream.metrics.table import TABLE as TABLE
