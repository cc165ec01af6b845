"""Reads the table of per-prompt statistics from the states of releases that had fewer columns."""

from __future__ import annotations

from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, from_bytes

FIRST_COLUMNS = 17
"""Number of columns in a state that does not name it. Those have no entropies."""


def stored_table(state: dict[str, Any], prompts: int, columns: int) -> Floats:
    """Return the table of a state, with 0 in the columns that it lacks. Raise ValueError if it holds another number of
    prompts."""
    stored, values = state.get("columns", FIRST_COLUMNS), from_bytes(state["table"], "<f8")
    if values.size != prompts * stored:
        raise ValueError(f"the state holds {values.size / stored:g} prompts, this allocator {prompts}")
    table = np.zeros((prompts, columns))
    table[:, :stored] = values.reshape(prompts, stored)
    return table
