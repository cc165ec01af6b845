"""ReMax (arXiv 2310.10505) in one file outside the package: the baseline of a rollout is the reward of the greedy
response to its prompt.

    gvm-stream run examples/arithmetic.toml --allocation.coefficient=reinforce \\
        --learner.advantage=examples/own_remax.py:Remax '--run.methods=["examples/own_remax.py:GreedyResponse"]'
"""

from typing import ClassVar

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.estimators.advantages import Advantage, Group
from gvm_stream.methods import ExtraRequest, RequestMethod


class GreedyResponse(RequestMethod):
    def max_extra_tokens(self) -> list[int]:
        return [self.config.sampling.max_tokens]

    def prompt_requests(self) -> list[ExtraRequest]:
        return [ExtraRequest(self.config.sampling.max_tokens, temperature=0.0)]


class Remax(Advantage, frozen=True):
    single: ClassVar[bool] = True

    def of_group(self, group: Group) -> Floats:
        return np.nan_to_num(group.rewards - group.answers[:, 0], nan=0.0)
