"""Former names of commands: `python -m benchmarks.chaos` runs `benchmarks.faults.chaos`."""

from __future__ import annotations

from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location

MOVED = {
    "quality": ("against_trl", "implied_objective", "long_races", "variance_target"),
    "speed": ("allocator", "engine_costs", "long_responses", "metrics_overhead", "prefix_tree", "service"),
    "resources": ("memory", "weight_updates"),
    "faults": ("chaos", "planted_faults", "self_test", "simulation"),
    "gpu": ("producer", "readme_call"),
}
ALIASES = {f"benchmarks.{name}": f"benchmarks.{folder}.{name}" for folder, names in MOVED.items() for name in names} | {
    "benchmarks.gpu_day": "benchmarks.gpu.summary",
    "benchmarks.gpu_learner": "benchmarks.gpu.learner",
    "benchmarks.gpu_nccl": "benchmarks.gpu.weights",
}


class AliasFinder:
    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return spec_from_file_location(name, find_spec(ALIASES[name]).origin) if name in ALIASES else None
