"""Metrics that a process serves to Prometheus: the table of all metrics, and the values of one process."""

from gvm_stream.metrics.endpoint import PORTS_TRIED as PORTS_TRIED
from gvm_stream.metrics.registry import Metrics as Metrics
from gvm_stream.metrics.table import TABLE as TABLE
from gvm_stream.metrics.table import Role as Role
from gvm_stream.metrics.table import Spec as Spec
