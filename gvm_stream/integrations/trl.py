"""TRL's GRPO trainers with an allocator: the rollouts go to the prompts that need them.

`GRPOTrainer` samples the same number of rollouts in every batch. The adaptive rule divides them freely among prompts.
Other policies keep TRL's groups, and give a prompt several of them. `AsyncGRPOTrainer` is in trl_async.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Any

from gvm_stream.allocator import Settings
from gvm_stream.integrations.checkpoints import STATE
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.versions import TRL, check

check("trl", *TRL)

import trl  # noqa: E402
from datasets import Dataset  # noqa: E402

from gvm_stream.integrations import trl_hooks  # noqa: E402
from gvm_stream.integrations.trl_rows import Rows  # noqa: E402
from gvm_stream.integrations.trl_settings import batch_settings, default_args, named_settings  # noqa: E402
from gvm_stream.integrations.trl_trainer import AllocatingTrainer  # noqa: E402

if TYPE_CHECKING:
    from gvm_stream.integrations.trl_async import AsyncGRPOTrainer as AsyncGRPOTrainer

__all__ = ["STATE", "GRPOTrainer"]
if "AsyncGRPOTrainer" in dir(trl):
    __all__ += ["AsyncGRPOTrainer"]


def __getattr__(name: str) -> Any:
    """Import the asynchronous trainer only when it is asked for, because older releases of TRL have none."""
    if name != "AsyncGRPOTrainer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("gvm_stream.integrations.trl_async").AsyncGRPOTrainer


class GRPOTrainer(AllocatingTrainer):
    """TRL's `GRPOTrainer`, with an allocator that gives the rollouts to the prompts that need them.

    Example:

    ```python
    from datasets import Dataset
    from gvm_stream.integrations.trl import GRPOTrainer

    def correct(completions, answer, **kwargs):
        return [float(text.split()[:1] == [gold]) for text, gold in zip(completions, answer)]

    rows = [{"prompt": f"{n} * 17 =", "answer": str(n * 17)} for n in range(100)]
    trainer = GRPOTrainer(
        model="Qwen/Qwen2.5-0.5B-Instruct",
        reward_funcs=correct,
        train_dataset=Dataset.from_list(rows),
    )
    trainer.train()
    ```

    TRL's data loader sets the pace of steps and epochs. Its rows are replaced by the allocator's just before they are
    sampled: by any of a shuffled data set, or else by those that it has delivered last. Every process has the same
    allocator, which is told the rewards of all processes.

    Args:
        model: A hub name, a folder or a loaded model, as in TRL.
        reward_funcs: One or several reward functions, as in TRL.
        args: TRL's configuration. The default is TRL's, with 8 prompts for each process in a batch.
        train_dataset: The training rows. A stream is refused, because the allocator comes back to rows.
        *more: Further positional arguments of TRL's trainer.
        allocation: The `Settings` of an allocator; None or `"adaptive"` for the adaptive rule. With another policy, a
            prompt gets groups of `num_generations`, so the budget and the limits must be multiples of that.
        label_columns: Columns with categories, such as task or level. Learned estimates use them beside the text of the
            prompts.
        success: Name of the reward function that says whether a rollout is a success. With None, their names
            tell which one it is, or else the total reward decides.
        **options: Further keyword arguments of TRL's trainer.

    Raises:
        ValueError: For options that do not fit the allocation.
        ImportError: If the installed TRL lacks what this class overrides, or Unsloth was imported after it.
    """

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: trl.GRPOConfig | None = None,
        train_dataset: Dataset | None = None,
        *more: Any,
        allocation: Settings | str | None = None,
        label_columns: Sequence[str] = (),
        success: str | None = None,
        **options: Any,
    ) -> None:
        trl_hooks.check_hooks(AllocatingTrainer)
        trl_hooks.check_unsloth_variables()
        trl_hooks.warn_of_later_bases(type(self), AllocatingTrainer)
        allocation = named_settings(allocation)
        args = args or default_args(model, allocation)
        settings, n = batch_settings(args, allocation), args.num_generations
        further = [*signature(super(AllocatingTrainer, self).__init__).parameters][4:]
        given = dict(zip(further, more, strict=False)) | options
        whole = not settings.capabilities.meets_target or given.get("rollout_func") or not settings.min_rollouts % n
        whole = whole or trl_hooks.relies_on_groups({*type(self).__mro__} - {*GRPOTrainer.__mro__})
        rows = Rows(train_dataset, settings, n if whole else 1, args, label_columns)
        own = settings, rows, Success(settings, success)
        if more:
            super().__init__(*own, model, reward_funcs, args, train_dataset, *more, **options)
        else:  # Unsloth translates older keywords only beside the keyword `args`
            super().__init__(*own, model, reward_funcs, args=args, train_dataset=train_dataset, **options)
        if label_columns:  # or remove_unused_columns would drop them
            self._set_signature_columns_if_needed()
            self._signature_columns += label_columns
