"""The private names of other packages that gvm-stream uses, because they have no public counterpart.

Any release may remove one. `tests/dependencies/test_private_names.py` says which one is gone, and that no other module
uses another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from importlib import import_module
from inspect import getattr_static
from typing import Any

from gvm_stream.dependencies.installed import versions

NAMES = {
    "dispatch mode": "torch.utils._python_dispatch:TorchDispatchMode",
    "leaves": "torch.utils._pytree:tree_leaves",
    "map of leaves": "torch.utils._pytree:tree_map_only",
    "native bfloat16": "torch:ops.mkldnn._is_mkldnn_bf16_supported",
    "flash attention, forward": "torch:ops.aten._flash_attention_forward",
    "flash attention, backward": "torch:ops.aten._flash_attention_backward",
    "gradient hooks": "torch:Tensor._backward_hooks",
    "accumulation hooks": "torch:Tensor._post_accumulate_grad_hooks",
    "attention kernel": "transformers:PreTrainedConfig._attn_implementation",
}
"""Paths of the form `module:name`, by what they are. The functions below are the only way to them."""

IN_PLACE: dict[str, dict[str, tuple[str, ...]]] = {
    "producers/engines/vllm/server_images.py": {"vllm.config:ParallelConfig": ("_api_process_count",)},
    "learner/precision/gathered_copies.py": {
        "torch.distributed.fsdp:FSDPModule": ("_get_fsdp_state",),
        "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState": ("_fsdp_param_group",),
        "torch.distributed.fsdp._fully_shard._fsdp_param:FSDPParam": ("_sharded_param_data",),
    },
    "verify/code/jail/set_layout.py": {"ctypes:pythonapi": ("_PySet_Dummy",)},
    "api/object_state.py": {
        "torch.nn:Module": ("_forward_hooks", "_forward_pre_hooks"),
        "transformers:PreTrainedConfig": ("_name_or_path",),
    },
    "integrations/trl.py": {"trl:GRPOTrainer": ("_set_signature_columns_if_needed", "_signature_columns")},
    "integrations/trl_trainer.py": {"trl:GRPOTrainer": ("_generate_and_score_completions", "_logs", "_metrics")},
    "integrations/trl_hooks.py": {
        "trl:GRPOTrainer": (
            *("_generate_and_score_completions", "_calculate_rewards", "_get_per_token_logps_and_entropies"),
            *("_get_train_sampler", "_get_eval_sampler"),
        ),
    },
    "integrations/trl_async.py": {
        "trl:AsyncGRPOTrainer": ("_inner_training_loop", "_save_checkpoint", "_get_output_dir"),
        "trl.trainer.async_grpo_trainer:AsyncRolloutWorker": ("_loop_kwargs",),
        "trl.trainer.async_grpo_trainer:AsyncRolloutLoop": (
            *("_repeat_iterator", "_score_group", "_calculate_rewards", "_push_metrics"),
            *("_loop", "_environment_pool", "_multi_environment"),
        ),
    },
    "integrations/verl.py": {
        "verl.single_controller.base.worker:Worker": ("_query_dispatch_info",),
        "verl.trainer.ppo.v1.replay_buffer:ReplayBuffer": (
            *("_materialize_batch", "_clear_groups", "_validate_mode_config"),
        ),
        "verl.trainer.ppo.v1.trainer_base:PPOTrainer": (
            *("_resolve_filter_groups_metric", "_next_train_batch", "_save_checkpoint", "_compute_advantage"),
            "_get_required_batch_multiple",
        ),
    },
    "verify/code/jail/script.py": {"threading:": ("_shutdown",), "atexit:": ("_run_exitfuncs",)},
    "dependencies/children/sitecustomize.py": {"torchvision:": ("_meta_registrations",)},
}
"""Names that are used where they are, by file and owner: the trainers of other projects can be extended by subclasses
only, FSDP's names belong to its instances, and the two scripts run without gvm-stream on their import path."""


def find(path: str) -> Any:  # noqa: ANN401
    """Return the object at `module:name`. Raise ImportError, with the release of its package, if it is gone."""
    module, _, name = path.partition(":")
    try:
        found = import_module(module)
        for part in filter(None, name.split(".")):
            found = getattr(found, part)
    except (ImportError, AttributeError) as error:
        raise _gone(path) from error
    return found


def require_overridden(*subclasses: type) -> None:
    """Raise ImportError unless the base classes still have the private methods that these subclasses replace. They
    would never be called, and the trainer would continue without the allocator."""
    for path, names in (owner for owners in IN_PLACE.values() for owner in owners.items()):
        for subclass in subclasses:
            for base in (base for base in subclass.__bases__ if base.__name__ == path.partition(":")[2]):
                if missing := [name for name in names if name in vars(subclass) and not _has(base, name)]:
                    raise _gone(f"{path}.{missing[0]}")


def dispatch_mode() -> Any:  # noqa: ANN401
    """Return the base class of contexts that see every operation of torch, also those of backward passes."""
    return find(NAMES["dispatch mode"])


def leaves(nested: object) -> Iterable[object]:
    """Return the values in nested containers."""
    found: Iterable[object] = find(NAMES["leaves"])(nested)
    return found


def map_leaves(kind: type, function: Callable[[Any], object], nested: object) -> Any:  # noqa: ANN401
    """Return a copy of nested containers in which `function` has replaced the values of a type."""
    return find(NAMES["map of leaves"])(kind, function, nested)


def has_native_bfloat16() -> bool:
    """Return whether torch multiplies bfloat16 matrices quickly on this CPU; False if it does not tell, since the other
    way is right on every CPU."""
    try:
        return bool(find(NAMES["native bfloat16"])())
    except ImportError:
        return False


def flash_attention(direction: str) -> Any:  # noqa: ANN401
    """Return torch's kernel for the "forward" or the "backward" pass. Its public function keeps the keys and values
    that it is given."""
    return find(NAMES[f"flash attention, {direction}"])


def has_hooks(tensor: object) -> bool:
    """Return whether a hook is registered for the gradient of a tensor."""
    return any(slot.__get__(tensor) for slot in _hook_slots())


@cache
def _hook_slots() -> list[Any]:
    return [find(NAMES["gradient hooks"]), find(NAMES["accumulation hooks"])]


def attention_kernel(config: object) -> str:
    """Return the name of the kernel for attention that a configuration of transformers has."""
    return str(find(NAMES["attention kernel"]).fget(config))


def _has(owner: type, name: str) -> bool:
    return getattr_static(owner, name, None) is not None


def _gone(path: str) -> ImportError:
    package = path.partition(":")[0].partition(".")[0]
    return ImportError(
        f"{versions([package]) or package} has no {path.replace(':', '.')}, which gvm-stream needs; expected a release "
        "that has it, such as that of constraints-cpu.txt",
        name=package,
    )
