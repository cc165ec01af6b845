"""All old import paths and names. `finder.py` serves them."""

from __future__ import annotations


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
    "learner.survey": "learner.forward_backward",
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
    "moved": "compat.aliases",
    "broker.diagnosis": "diagnosis",
    "config.model_content": "models.content",
    "data.starts": "methods.solution_prefix",
    "learner.__main__": "compat.learner_main",
    "learner.batch": "compat.learner_batch",
    "learner.objective": "compat.learner_objective",
    "learner.energy": "models.grad_norm",
    "learner.figures": "learner.step_metrics",
    "learner.gradient": "learner.forward_backward",
    "learner.logprobs": "models.logprobs",
    "learner.optimizers.rates": "learner.optimizers.lr_schedule",
    "producers.extra_answers": "producers.extra_requests",
}
"""Old path -> new path, both within gvm_stream."""

RENAMED: dict[str, dict[str, str]] = {
    "allocator.statistics.estimates": {"SUCCESS_REWARD": "rewards.SUCCESS_REWARD"},
    "allocator.prompts": {"Roster": "Prompts"},
    "producers.weight_updates": {"Following": "WeightUpdates"},
    "learner.model": {
        "response_logprobs": "models.forward.response_logprobs",
        "response_states": "models.forward.response_states",
        "logprobs_and_entropies": "models.forward.logprobs_and_entropies",
        "response_energies": "models.forward.response_grad_sq_norms",
    },
    "config": {"Config.most_cost": "compat.config.most_cost", "Config.extra_answers": "compat.config.extra_answers"},
}
"""Module -> old name -> what stands for it: a name in the same module, or a path within gvm_stream. `Class.name` is a
member, for which the new one is in the same class."""
