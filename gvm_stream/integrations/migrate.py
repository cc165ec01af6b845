"""The allocator's state in TRL's checkpoints up to 0a835b18, in which the id of a row was its position."""

from __future__ import annotations

import warnings
from collections.abc import Collection
from typing import Any

from datasets import Dataset

from gvm_stream.integrations.checkpoints import STATE
from gvm_stream.integrations.row_ids import numbered, row_ids


def migrate_state(state: dict[str, Any], names: Collection[str]) -> None:
    """Bring the state of `GRPOTrainer` to today's form. `names` are the ids of the rows, in their order."""
    if "window" in state:
        return
    ids = state["roster"]["ids"]
    if len(ids) != len(names):
        raise ValueError(
            f"train_dataset has {len(names)} rows, expected the {len(ids)} of the checkpoint: delete "
            f"its file {STATE} to let the allocator start over"
        )
    warnings.warn(
        "the checkpoint knows the rows of train_dataset by their positions only: if their order has changed, "
        f"delete its file {STATE}",
        stacklevel=1,
    )
    ids[:] = names
    # Lengths stood for norms, so the units that were measured with them no longer hold.
    state["planner"].get("shares", {}).update(norm_unit=0.0, variance_unit=0.0, miss_unit=0.0)


def migrate_async_state(state: dict[str, Any], dataset: object) -> None:
    """Bring the state of `AsyncGRPOTrainer` to today's form."""
    if "by_content" not in state and isinstance(dataset, Dataset):
        known = {str(position): name for position, name in enumerate(numbered(row_ids(dataset)))}
        state["ids"] = [known.get(name, name) for name in state["ids"]]
