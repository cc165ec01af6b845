"""Gives an advantage that is `measured` the log-ratios and gradient norms of its groups under the learner's policy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from gvm_stream.allocator.arrays import Floats
from gvm_stream.estimators.base import Measured
from gvm_stream.methods.base import Forward, LearnerContext, LearnerMethod, OptimizerStep
from gvm_stream.sample import SampleKey


class MeasuredAdvantageMethod(LearnerMethod):
    first_pass = True
    needs_rows = False

    @property
    def enabled(self) -> bool:
        return bool(self.advantage.measured)

    def setup(self, learner: LearnerContext) -> None:
        super().setup(learner)
        self._measured: dict[SampleKey, tuple[Floats, Floats]] = {}

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        measured, self._measured = self.learner.gather(self._measured), {}
        advantages: dict[SampleKey, Floats] = {}
        for group, samples in step.compared:
            keys = [sample.key for sample in samples]
            found = Measured([measured[key][0] for key in keys], [measured[key][1] for key in keys])
            advantages |= zip(keys, self.advantage.of_measured(group, found), strict=True)
        return advantages

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        from gvm_stream.models.forward import response_grad_sq_norms
        from gvm_stream.models.lm_head import head_of
        from gvm_stream.models.logprobs import token_grad_sq_norms

        yield
        if not forward.first_pass:
            return
        model, batch, temperature = self.learner.model, forward.batch, self.config.sampling.temperature
        if self.advantage.measured == "token":
            hidden, weight, softcap = head_of(model, forward.hidden_states)
            norms = batch.padded(
                token_grad_sq_norms(hidden, weight, batch.target_ids, temperature, softcap, batch.kept_ids())
            )
        else:
            norms = response_grad_sq_norms(model, batch, forward.hidden_states, temperature, forward.seed)[:, None]
        rows = (values.double().cpu().numpy() for values in (forward.responses.log_ratio, norms))
        for sample, log_ratios, of_row in zip(batch.samples, *rows, strict=True):
            self._measured[sample.key] = log_ratios[: sample.num_loss_tokens], of_row[: sample.num_loss_tokens]
