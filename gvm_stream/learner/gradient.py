"""Computation of a step's gradient: forward and backward passes over its rows, one micro-batch after the other, on
every rank."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from itertools import repeat

import numpy as np
import torch
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel

from gvm_stream.config import Config
from gvm_stream.estimators.losses import (
    MAX_LOG_RATIO,
    Lesson,
    Responses,
    clamped_log_ratio,
    kl_terms,
    reverse_kl,
)
from gvm_stream.estimators.routed import RoutedLoss, RoutedResponses
from gvm_stream.learner.batch import Comparison, MicroBatch, Row, pack, padding_share
from gvm_stream.learner.distributed import Ranks, balance
from gvm_stream.learner.figures import COLUMNS, Figures
from gvm_stream.learner.first_pass import LateAdvantages, Seen, means_of_peers, with_advantages, with_peers
from gvm_stream.learner.hooks.routers import Routers, Routes
from gvm_stream.learner.lora import has_adapter, without_adapter
from gvm_stream.learner.model import (
    compared_logprobs,
    load_reference,
    logprobs_and_entropies,
    padded,
    response_energies,
    response_logprobs,
    response_states,
    response_token_energies,
)
from gvm_stream.learner.objective import Objective
from gvm_stream.learner.teachers import Scores, find_teacher
from gvm_stream.learner.variance import PartObserver
from gvm_stream.models.files import is_adapter


@dataclass(frozen=True, eq=False)
class Part:
    """Some whole groups of a step. All parts together make up the step."""

    rows: list[Row]
    share: float
    """Share of the total weight of the step's prompts."""
    tokens: int
    shadow: bool


@dataclass(frozen=True, eq=False)
class Prepared:
    """The parts of a step as micro-batches. In each part, every rank has as many as the rank with the most. A rank
    without further micro-batches has `idle` instead, a row with coefficient 0. The collective operations in the passes
    therefore never depend on the data."""

    parts: Sequence[Part]
    passes: list[list[MicroBatch]]
    """The micro-batches of this rank, for each part."""
    idle: MicroBatch
    routes: dict[MicroBatch, Routes]
    """The experts of every micro-batch before the first gradient of the batch, if the loss needs them and they can have
    moved since."""
    padding: float
    """Share of padding in all tokens of this rank."""


class Gradient:
    """Accumulates the gradient of `model` in its parameters. If there is a KL penalty or a teacher, those models are
    loaded as well. `late` gives the advantages that take a forward pass."""

    def __init__(
        self, config: Config, objective: Objective, model: PreTrainedModel, ranks: Ranks, late: LateAdvantages
    ) -> None:
        self._config, self._objective, self._model, self._ranks = config, objective, model, ranks
        self._late = late
        self._routers = Routers(model, config.learner.loss) if isinstance(objective.loss, RoutedLoss) else None
        self.reference: PreTrainedModel | None = None
        """The start model, with which the policy is compared. Without a new adapter, a model is its own start model."""
        if config.learner.kl_coefficient:
            new_adapter = has_adapter(model) and not is_adapter(config.model.source)
            self.reference = model if new_adapter else load_reference(config, ranks)
        self._teacher = find_teacher(config, ranks)
        self._device = next(model.parameters()).device

    def prepare(self, steps: Sequence[Sequence[Part]], on_progress: Callable[[], None]) -> list[Prepared]:
        """Arrange the steps of a batch, each given as its parts, before the first of them changes the model.
        `on_progress` is called after every forward pass."""
        prepared = [self._arranged(parts) for parts in steps]
        if self._routers is not None and len(prepared) > 1:
            for step in prepared:
                for batch in [m for part in step.passes for m in part]:
                    with torch.no_grad(), self._autocast(), self._routers.first_pass(batch) as routes:
                        response_states(self._model, batch)
                    step.routes[batch] = routes
                    on_progress()
            if isinstance(self._model, FSDPModule):
                self._model.reshard()  # otherwise only a backward pass gives back its undivided parameters
        return prepared

    def _arranged(self, parts: Sequence[Part]) -> Prepared:
        mine = [balance(part.rows, self._ranks) for part in parts]
        micro_batches = [pack(rows, self._config.learner.micro_batch_tokens, self._device) for rows in mine]
        shortest = min((row for part in parts for row in part.rows), key=lambda row: row.tokens.size)
        (idle,) = pack([replace(shortest, coefficient=0.0)], 1, self._device)
        counts = self._ranks.gather([len(part) for part in micro_batches])
        most = [max(of_part) for of_part in zip(*counts, strict=True)]
        passes = [part + [idle] * (n - len(part)) for part, n in zip(micro_batches, most, strict=True)]
        padding = padding_share([row for rows in mine for row in rows], [m for part in micro_batches for m in part])
        return Prepared(parts, passes, idle, {}, padding)

    def accumulate(
        self,
        step: Prepared,
        compared: dict[int, Comparison],
        observer: PartObserver,
        seed: int,
        on_progress: Callable[[], None],
    ) -> Figures:
        """Add up the gradient of a step, part by part, and return its figures. `on_progress` is called after every
        micro-batch."""
        passes = self._survey(step, compared, seed, on_progress) if self._objective.surveys else step.passes
        ids: list[int] = []
        tables = []
        scores = self._scores([batch for batches in passes for batch in batches])
        for part, batches, arranged in zip(step.parts, passes, step.passes, strict=True):
            for batch, as_arranged in zip(batches, arranged, strict=True):
                seen = self._backward(batch, next(scores), step.routes.get(as_arranged), seed)
                if batch is not step.idle:
                    ids += batch.groups
                    tables.append(seen)
                on_progress()
            observer.part(part.share, part.tokens, part.shadow)
        # All figures of the step are transferred at once.
        table = torch.cat(tables).cpu().numpy() if tables else np.zeros((0, COLUMNS))
        return Figures.of(self._ranks.gather((ids, table)))

    def _survey(
        self, step: Prepared, compared: dict[int, Comparison], seed: int, on_progress: Callable[[], None]
    ) -> list[list[MicroBatch]]:
        """Return the micro-batches with the peers and advantages that are only known after a forward pass over all of
        them."""
        mine: dict[int, Seen] = {}
        for batch in [m for part in step.passes for m in part]:
            seen = self._seen(batch, seed)
            if batch is not step.idle:
                mine |= seen
            on_progress()
        everywhere = {work: seen for part in self._ranks.gather(mine) for work, seen in part.items()}
        peers = means_of_peers(everywhere) if self._objective.loss.peers else None
        here = [one for one in compared.values() if one.works[0] in everywhere]  # the others are in other mini-batches
        advantages = self._late.advantages(here, everywhere)

        def informed(batch: MicroBatch) -> MicroBatch:
            if batch is step.idle:
                return batch
            if peers is not None:
                batch = with_peers(batch, peers)
            return with_advantages(batch, advantages) if advantages else batch

        return [[informed(batch) for batch in part] for part in step.passes]

    @torch.no_grad()
    def _seen(self, batch: MicroBatch, seed: int) -> dict[int, Seen]:
        temperature = self._config.sampling.temperature
        lengths = batch.mask.sum(1).tolist()
        energies, sizes = torch.zeros(len(lengths), 0), [0] * len(lengths)
        reader = self._late.reader
        reading: AbstractContextManager[list[Tensor]] = reader.reading() if reader else nullcontext([])
        with self._autocast(), reading as hidden:
            states = response_states(self._model, batch)
            logprobs, entropies = logprobs_and_entropies(self._model, batch, states, temperature)
            if self._objective.advantage.measured == "token":
                energies, sizes = response_token_energies(self._model, batch, states, temperature), lengths
            elif self._objective.advantage.measured == "response":
                energies = response_energies(self._model, batch, states, temperature, seed=seed)[:, None]
                sizes = [1] * len(lengths)
        ratios = clamped_log_ratio(logprobs, batch.sampled(logprobs)).double().cpu().numpy()
        reduced = reader.reduced(hidden[0], batch, entropies) if reader else [None] * len(lengths)
        rows = zip(
            batch.works, batch.groups, ratios, lengths, energies.double().cpu().numpy(), sizes, reduced, strict=True
        )
        return {
            work: Seen(group, ratio[:length], energy[:size], of_states)
            for work, group, ratio, length, energy, size, of_states in rows
        }

    def _autocast(self) -> torch.autocast:
        return torch.autocast(self._device.type, torch.bfloat16, enabled=self._config.model.dtype == "bfloat16")

    def _scores(self, batches: Sequence[MicroBatch]) -> Iterator[Scores | None]:
        return repeat(None) if self._teacher is None else self._teacher.scores(batches)

    def _backward(self, batch: MicroBatch, scores: Scores | None, routes: Routes | None, seed: int) -> Tensor:
        """Run the forward and backward pass of a micro-batch. Return the figures of its rows, float64 [B, COLUMNS], in
        the order of `Figures`. `scores` are those of the teacher if there is one, and `routes` those of `Prepared`."""
        temperature = self._config.sampling.temperature
        reference = lesson = None
        watching: AbstractContextManager[list[Tensor]] = nullcontext([])
        if self._routers is not None and routes is not None:
            watching = self._routers.later_pass(batch, routes)
        with self._autocast():
            if self.reference is not None:
                with torch.no_grad(), without_adapter(self._model):
                    reference = response_logprobs(self.reference, batch, temperature)
            with watching as moved:
                states = response_states(self._model, batch)
            energies = states.new_full((len(batch.groups),), torch.nan)
            if self._config.learner.energies == "lm_head":
                energies = response_energies(self._model, batch, states, temperature, seed=seed)
            if scores is None:
                logprobs, entropies = logprobs_and_entropies(self._model, batch, states, temperature)
            else:
                logprobs, entropies, others = compared_logprobs(self._model, batch, states, temperature, scores.tokens)
                lesson = Lesson(padded(scores.sampled, batch), padded(scores.logprobs, batch), others)
        responses = Responses.of(logprobs, batch.sampled(logprobs), batch.mask, batch.advantages, batch.peers, lesson)
        if moved:
            responses = RoutedResponses.moved(responses, padded(torch.stack(moved).mean(0), batch))
        terms = self._objective.terms(responses, reference, entropies) * batch.coefficients
        terms.sum().backward()  # type: ignore[no-untyped-call]
        with torch.no_grad():
            works = torch.tensor(batch.works, device=self._device)
            distance = (responses.logprobs - batch.logprobs).abs().double()
            ratio = responses.ratio.double().where(batch.mask, 0.0)
            kl = torch.zeros_like(terms)
            if reference is not None:
                kl = kl_terms(responses, reference, "k3")
            elif lesson is not None:
                kl = reverse_kl(lesson, rest=True).where(batch.mask, 0.0)
            columns = (terms, batch.mask, distance, responses.log_ratio, ratio, ratio**2, distance > MAX_LOG_RATIO)
            sums = [column.double().sum(1) for column in (*columns, entropies, kl)]
            return torch.stack([*sums, energies.double(), works.double()], 1)
