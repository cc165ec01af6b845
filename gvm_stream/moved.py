"""Old import paths. What was written against the first release (1b29820) finds each module where it was then:
`from gvm_stream.learner.advantages import Advantage` gives the class of `gvm_stream.estimators.advantages`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType


def _folder(old: str, new: str, names: str) -> dict[str, str]:
    """Modules that have changed their folder and kept their names."""
    return {f"{old}{name}": f"{new}.{name}" for name in names.split()}


MOVED = {
    **_folder("allocator.", "allocator.statistics", "confidence energy estimates gain posterior prior risk values"),
    "allocator.by_acceptance": "allocator.account",
    "allocator.closing": "allocator.visit_end",
    "allocator.learning": "allocator.visit_end",
    "allocator.roster": "allocator.prompts",
    **_folder("allocator.", "broker", "broker dispatcher evaluation joining journal main payload_files peers record"),
    **_folder("allocator.", "broker", "run_state service spool sqlite_spool tally tuning writer"),
    "allocator.picture": "broker.status",
    "allocator.recovery": "broker.run_state",
    "allocator.waits": "broker.status",
    "environment": "broker.record",
    "allocator.from_config": "config.allocator_settings",
    "config_allocation": "config.allocation",
    "config_file": "config.file",
    "config_learner": "config.learner",
    "config_verifier": "config.verifier",
    **_folder("learner.", "estimators", "advantages losses registry"),
    "learner.optimizer": "learner.optimizers",
    "learner.reference": "learner.model",
    "learner.survey": "learner.first_pass",
    **_folder("", "metrics", "dashboards health http_endpoints trackers"),
    **_folder("dashboards.", "metrics.dashboards", "__main__ boards panels parts queries shared"),
    "canary": "weights.canary",
    "learner.beside": "weights.beside",
    "learner.canary": "learner.publisher",
    "learner.publish": "weights.publish",
    "learner.weight_server": "weights.server",
    "producers.causal_lm": "weights.causal_lm",
    "producers.weights": "weights.source",
    "vllm.nccl": "weights.nccl_receiver",
    "vllm.nccl_sender": "weights.nccl_sender",
    "vllm.transfer": "weights.vllm_transfer",
    "producers.following": "producers.weight_updates",
    "producers.requests": "producers.engines.requests",
    "producers.transformers_engine": "producers.engines.transformers.engine",
    **_folder("producers.", "producers.engines.transformers", "row_table sampling slot_cache"),
    "vllm": "producers.engines.vllm",
    **_folder("vllm.", "producers.engines.vllm", "engine environment server_client server_engine"),
    **_folder("", "commands", "doctor progress report run simulate terminal"),
    **_folder("doctor.", "commands.doctor", "commands content engines finding machine network"),
    **_folder("report.", "commands.report", "charts commands objective page verdicts"),
    **_folder("simulate.", "commands.simulate", "commands drive experiment measure plot report world"),
    **_folder("verify.", "commands.verify", "case_tables cases commands dataset"),
    **_folder(
        "verify.math.", "verify.math.formulas", "claims exact formula intervals meaning node operands tokens values"
    ),
    **_folder("verify.math.", "verify.extraction", "boxes characters extract normalise prose response units"),
    **_folder("", "commands.watch", "status top top_view"),
    "evaluate": "commands.eval",
    "keys_command": "commands.keys",
    "watching": "commands.watch.commands",
}
"""Old path -> new path, both within gvm_stream."""
RENAMED = {
    "allocator.estimates": {"SUCCESS_REWARD": "rewards.SUCCESS_REWARD"},
    "allocator.roster": {"Roster": "allocator.prompts.Prompts"},
    "producers.following": {"Following": "producers.weight_updates.WeightUpdates"},
}
"""Old path -> old name of what a module had -> where it is found instead."""


class OldPaths(MetaPathFinder, Loader):
    """Finds modules by the paths in `MOVED`, for `import` and for `python -m`; they are not loaded twice."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, old = fullname.partition(".")
        if package != __package__ or old not in MOVED:
            return None
        found = find_spec(self._new(fullname))
        is_package = found is not None and found.submodule_search_locations is not None
        return ModuleSpec(fullname, self, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(self._new(spec.name))
        for old, new in RENAMED.get(spec.name.partition(".")[2], {}).items():
            setattr(module, old, find(new))
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """It has run already; only the import system has just given it the spec of its old path."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state

    def get_code(self, fullname: str) -> CodeType | None:
        """For `python -m`."""
        found = find_spec(self._new(fullname))
        assert found is not None
        assert isinstance(found.loader, InspectLoader)
        return found.loader.get_code(found.name)

    @staticmethod
    def _new(fullname: str) -> str:
        return f"{__package__}.{MOVED[fullname.partition('.')[2]]}"


def find(path: str) -> object:
    """Return what has this path within gvm_stream: a module, a dot, and a name in it."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(f"{__package__}.{module}"), name)


def find_old_paths() -> None:
    sys.meta_path.insert(0, OldPaths())
