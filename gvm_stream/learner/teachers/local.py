"""A teacher that the learner holds beside its own model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import msgspec
import torch

from gvm_stream.config import Config
from gvm_stream.config.rules import check_tokens as check_tokens
from gvm_stream.learner.batch import MicroBatch
from gvm_stream.learner.distributed import Ranks
from gvm_stream.learner.logprobs import likeliest_tokens, token_logprobs
from gvm_stream.learner.model import load_and_shard, response_states, response_tokens
from gvm_stream.learner.teachers.base import UNKNOWN_LOGPROB, Scores
from gvm_stream.models.head import head_of
from gvm_stream.models.loading import model_config


class LocalTeacher:
    """The model in the folder or of the hub name `learner.teacher`, frozen. It is divided among the ranks like the
    policy and computed in the same types."""

    def __init__(self, config: Config, ranks: Ranks) -> None:
        path = config.learner.teacher_source
        check_tokens(config)
        whole = msgspec.structs.replace(config, learner=msgspec.structs.replace(config.learner, lora_rank=0))
        self._model = load_and_shard(path, whole, ranks).requires_grad_(False)
        self._temperature, self._top_k = config.sampling.temperature, config.learner.teacher_top_k
        sizes = (one.get_text_config().vocab_size for one in (self._model.config, model_config(config.model.source)))
        self._shared: int = min(sizes)
        """Number of tokens that both models have."""
        self._autocast = torch.autocast(
            config.learner.device.partition(":")[0], torch.bfloat16, enabled=config.model.dtype == "bfloat16"
        )

    @torch.no_grad()
    def _scores(self, batch: MicroBatch) -> Scores:
        known = replace(batch, tokens=batch.tokens.where(batch.tokens < self._shared, 0))
        with self._autocast:
            hidden, weight, softcap = head_of(self._model, response_states(self._model, known))
            weight = weight[: self._shared]
            tokens = likeliest_tokens(hidden, weight, min(self._top_k, len(weight)), self._temperature, softcap)
            asked = torch.cat([response_tokens(known)[:, None], tokens], 1)
            logprobs, _ = token_logprobs(hidden, weight, asked, self._temperature, softcap)
        sampled = logprobs[:, 0].where(response_tokens(batch) < self._shared, UNKNOWN_LOGPROB)
        return Scores(sampled, tokens, logprobs[:, 1:])

    def scores(self, batches: Sequence[MicroBatch]) -> Iterator[Scores]:
        return map(self._scores, batches)
