"""Gives a loss with `peers`, such as GVPO, the mean log-ratio of the other samples of each prompt."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from gvm_stream.allocator.arrays import Floats
from gvm_stream.methods.base import Forward, LearnerContext, LearnerMethod, OptimizerStep
from gvm_stream.sample import SampleKey


class GvpoMethod(LearnerMethod):
    first_pass = True
    needs_rows = False

    @property
    def enabled(self) -> bool:
        return self.loss.peers

    def setup(self, learner: LearnerContext) -> None:
        super().setup(learner)
        self._log_ratios: dict[SampleKey, float] = {}
        self._of_others: dict[SampleKey, float] = {}

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        """A sample that is the only one of its prompt gets its own log-ratio."""
        own, self._log_ratios, self._of_others = self.learner.gather(self._log_ratios), {}, {}
        groups: dict[int, list[SampleKey]] = defaultdict(list)
        for sample in step.samples:
            groups[sample.group_id].append(sample.key)
        for keys in groups.values():
            total, others = sum(own[key] for key in keys), len(keys) - 1
            self._of_others |= {key: (total - own[key]) / others if others else total for key in keys}
        return {}

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        yield
        keys, responses = [sample.key for sample in forward.batch.samples], forward.responses
        if forward.first_pass:
            self._log_ratios |= zip(keys, responses.log_ratio.double().sum(1).tolist(), strict=True)
        else:
            means = [[self._of_others.get(key, 0.0)] for key in keys]
            forward.responses = replace(responses, peers=responses.peers.new_tensor(means))
