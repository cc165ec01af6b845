"""This module makes the advantage and the loss that a configuration names."""

from __future__ import annotations

from typing import Any

from gvm_stream.estimators.advantages import ADVANTAGES, Advantage
from gvm_stream.estimators.losses import LOSSES, Loss


def choose(
    advantage: str, advantage_options: dict[str, Any], loss: str, loss_options: dict[str, Any]
) -> tuple[Advantage, Loss]:
    """Return the advantage and the loss. Raise ValueError for unknown names and options, and for two that cannot be
    combined."""
    chosen = ADVANTAGES.make(advantage, advantage_options), LOSSES.make(loss, loss_options)
    check_pair(advantage, chosen[0], loss, chosen[1])
    return chosen


def check_pair(advantage_name: str, advantage: Advantage, loss_name: str, loss: Loss) -> None:
    if (advantage.measured == "token" or advantage.by_token) and loss.peers:
        raise ValueError(
            f'learner.loss = "{loss_name}" compares whole responses, but learner.advantage = "{advantage_name}" gives '
            "each token an advantage of its own"
        )
