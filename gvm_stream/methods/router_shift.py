"""Router shift of a mixture of experts since the beginning of the batch, for a `RoutedLoss`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from gvm_stream.allocator.arrays import Floats
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.routed import RoutedLoss, RoutedResponses
from gvm_stream.methods.base import Forward, LearnerContext, LearnerMethod, OptimizerStep
from gvm_stream.sample import SampleKey

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel

    from gvm_stream.models.packing import MicroBatch


class RouterShiftMethod(LearnerMethod):
    needs_rows = False

    @property
    def enabled(self) -> bool:
        return isinstance(self.loss, RoutedLoss)

    def validate_models(self, skeleton: Callable[[], PreTrainedModel | None]) -> None:
        if (model := skeleton()) is not None:
            self._find_routers(model)

    def setup(self, learner: LearnerContext) -> None:
        super().setup(learner)
        self._find_routers(learner.model)
        self.routes: dict[MicroBatch, list[tuple[Tensor, Tensor]]] = {}
        """For each router, the K experts that it chose for the N trained tokens, int16 [N, K], and their log-probs
        under the softmax of its logits, float32 [N, K]. They are kept in main memory, 6 bytes each."""
        self._of_all_ranks: dict[SampleKey, list[tuple[Tensor, Tensor]]] = {}

    def before_batch(self, steps: Sequence[Sequence[MicroBatch]], run: Callable[[MicroBatch], None]) -> None:
        import torch

        def read(logprobs: Tensor, experts: Tensor) -> None:
            self.routes[batch].append((experts.to("cpu", torch.int16), logprobs.gather(1, experts).cpu()))

        self.routes, self._of_all_ranks = {}, {}
        for batch in [batch for step in steps for batch in step] if len(steps) > 1 else ():  # one step moves nothing
            self.routes[batch] = []
            with self._reading(batch, read):
                run(batch)

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        """Give the routes to the new micro-batches, if the step was packed again for lack of memory."""
        import torch

        if not self.routes or step.micro_batches[0] in self.routes:
            return {}
        self._of_all_ranks = self._of_all_ranks or self.learner.gather(dict(self._by_sample()))
        for batch in step.micro_batches:
            zeros = torch.zeros(batch.samples[0].num_loss_tokens, self._top_k)
            idle = [(zeros, zeros)] * len(self._routers)
            routers = zip(*(self._of_all_ranks.get(sample.key, idle) for sample in batch.samples), strict=True)
            self.routes[batch] = [(torch.cat([e for e, _ in of]), torch.cat([p for _, p in of])) for of in routers]
        return {}

    def _by_sample(self) -> Iterator[tuple[SampleKey, list[tuple[Tensor, Tensor]]]]:
        for batch, routers in self.routes.items():
            end = 0
            for sample in batch.samples:
                own = slice(end, end := end + sample.num_loss_tokens)
                if sample.index >= 0:  # not the row of an idle rank
                    yield sample.key, [(experts[own].clone(), logprobs[own].clone()) for experts, logprobs in routers]

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        import torch

        if forward.first_pass or forward.batch not in self.routes:
            yield
            return
        shifts: list[Tensor] = []

        def read(logprobs: Tensor, chosen: Tensor) -> None:
            experts, before = (part.to(logprobs.device) for part in self.routes[forward.batch][len(shifts)])
            shifts.append((logprobs.gather(1, experts.long()) - before).abs().mean(1))

        with self._reading(forward.batch, read):
            yield
        forward.responses = RoutedResponses.moved(forward.responses, forward.batch.padded(torch.stack(shifts).mean(0)))

    def _find_routers(self, model: PreTrainedModel) -> None:
        """Return the routers; transformers names their class in every mixture of experts. Raise ConfigError if there
        are none."""
        from gvm_stream.models.loading import text_model

        recorder = getattr(text_model(model), "can_record_outputs", {}).get("router_logits")
        self._index = getattr(recorder, "index", 0)
        self._top_k = getattr(model.config.get_text_config(), "num_experts_per_tok", 1)
        kind, part = getattr(recorder, "target_class", None), getattr(recorder, "layer_name", None) or ""
        self._routers = [one for name, one in model.named_modules() if kind and isinstance(one, kind) and part in name]
        if not self._routers:
            raise ConfigError(
                f'learner.loss = "{self.config.learner.loss}" is for mixtures of experts, and model.path names a '
                f"{type(model).__name__}, which has no routers"
            )

    @contextmanager
    def _reading(self, batch: MicroBatch, read: Callable[[Tensor, Tensor], None]) -> Iterator[None]:
        """Call `read`, for every router in a forward pass, with its log-probs [N, E] in float32 and its choice [N, K]
        at the tokens from which the trained tokens are predicted."""
        row, _, position = batch.index

        def hook(module: object, inputs: object, output: Any) -> None:  # noqa: ANN401
            parts = output if isinstance(output, tuple) else (output,)
            logits = batch.at(parts[self._index].detach(), row, position - 1).float()
            chosen = next((batch.at(part, row, position - 1) for part in parts if not part.is_floating_point()), None)
            read(logits.log_softmax(-1), logits.topk(self._top_k).indices if chosen is None else chosen)

        with ExitStack() as hooks:
            for router in self._routers:
                hooks.enter_context(router.register_forward_hook(hook))
            yield
