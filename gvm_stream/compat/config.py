"""Released properties of `Config` that the methods have taken over."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gvm_stream.config import Config
    from gvm_stream.methods import Methods


def _methods(config: Config) -> Methods:
    from gvm_stream.methods import load_methods

    return load_methods(config, "none")


most_cost = property(lambda config: _methods(config).max_cost)
extra_answers = property(lambda config: _methods(config).advantage.extra_answers(config.sampling.max_tokens))
