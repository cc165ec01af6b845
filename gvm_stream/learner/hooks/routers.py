"""What the routers of a mixture of experts choose, and how far they have moved since."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from gvm_stream.errors import ConfigError
from gvm_stream.learner.batch import MicroBatch
from gvm_stream.models.loading import text_model


@dataclass(eq=False)
class Routes:
    """The experts that were chosen for the N response tokens of a micro-batch, in the order of its index, with one
    tensor [N, K] for each router. They are kept in main memory, 6 bytes for each expert of each token."""

    experts: list[Tensor] = field(default_factory=list)
    """Numbers of the K chosen experts, int16."""
    logprobs: list[Tensor] = field(default_factory=list)
    """Log-probs of these experts under the softmax of the router's logits, float32, in nats."""


class Routers:
    """The routers of a model. transformers names their class in every mixture of experts. Raise ConfigError if there
    are none."""

    def __init__(self, model: PreTrainedModel, loss: str) -> None:
        """`loss` is the name of the loss that needs them."""
        recorder = (getattr(text_model(model), "_can_record_outputs", None) or {}).get("router_logits")
        self._index = getattr(recorder, "index", 0)
        self._most = getattr(model.config.get_text_config(), "num_experts_per_tok", 1)
        kind, part = getattr(recorder, "target_class", None), getattr(recorder, "layer_name", None) or ""
        self._routers: list[nn.Module] = [
            module for name, module in model.named_modules() if kind and isinstance(module, kind) and part in name
        ]
        if not self._routers:
            raise ConfigError(
                f'learner.loss = "{loss}" is for mixtures of experts, and model.path names a {type(model).__name__}, '
                "which has no routers"
            )

    @contextmanager
    def first_pass(self, batch: MicroBatch) -> Iterator[Routes]:
        """Return a context in which the forward pass of a micro-batch fills in its routes."""
        routes = Routes()

        def read(logits: Tensor, chosen: Tensor) -> None:
            routes.experts.append(chosen.to("cpu", torch.int16))
            routes.logprobs.append(logits.log_softmax(-1).gather(1, chosen).cpu())

        with self._reading(batch, read):
            yield routes

    @contextmanager
    def later_pass(self, batch: MicroBatch, routes: Routes) -> Iterator[list[Tensor]]:
        """Return a context in which the forward pass of a micro-batch adds, for every router, how far the log-probs of
        the experts in `routes` have moved, as the mean over these experts [N]."""
        moved: list[Tensor] = []

        def read(logits: Tensor, chosen: Tensor) -> None:
            experts, logprobs = routes.experts[len(moved)], routes.logprobs[len(moved)]
            now = logits.log_softmax(-1).gather(1, experts.to(logits.device, torch.int64))
            moved.append((now - logprobs.to(logits.device)).abs().mean(1))

        with self._reading(batch, read):
            yield moved

    @contextmanager
    def _reading(self, batch: MicroBatch, read: Callable[[Tensor, Tensor], None]) -> Iterator[None]:
        """Call `read`, for every router in a forward pass, with its logits [N, E] in float32 and its choice [N, K] at
        the tokens from which the response tokens are predicted."""
        row, _, position = batch.index
        places = row * batch.tokens.shape[1] + position - 1

        @torch.no_grad()
        def hook(module: nn.Module, inputs: Any, output: Any) -> None:  # noqa: ANN401
            parts = output if isinstance(output, tuple) else (output,)
            logits = parts[self._index].flatten(0, -2)[places].float()
            chosen = next((part.flatten(0, -2)[places] for part in parts if not part.is_floating_point()), None)
            read(logits, logits.topk(self._most).indices if chosen is None else chosen)

        hooks = [router.register_forward_hook(hook) for router in self._routers]
        try:
            yield
        finally:
            for handle in hooks:
                handle.remove()
