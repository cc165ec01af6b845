"""Checks that the advantage and the loss of a configuration are compatible."""

from __future__ import annotations

from gvm_stream.estimators.advantages import PosteriorBaseline
from gvm_stream.estimators.base import Advantage
from gvm_stream.estimators.losses import Loss


def check_pair(advantage_name: str, advantage: Advantage, loss_name: str, loss: Loss) -> None:
    if (advantage.measured == "token" or advantage.by_token) and loss.peers:
        raise ValueError(
            f'learner.loss = "{loss_name}" compares whole responses, but learner.advantage = "{advantage_name}" gives '
            "each token an advantage of its own"
        )
    replay = advantage.replay if isinstance(advantage, PosteriorBaseline) else 0
    if replay and (loss.peers or loss.needs_lesson or loss.taught):
        raise ValueError(
            f'learner.advantage_options.replay = {replay:g} must be 0 with learner.loss = "{loss_name}", '
            "which needs a response's group or a teacher's scores"
        )
