"""On-policy distillation: a teacher scores the policy's own responses for the losses `distill`, `distill_top_k` and
`pg_top_k`. It is a model that the learner holds, or a `vllm serve` process."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from gvm_stream.allocator.arrays import Floats
from gvm_stream.common.credentials import hidden
from gvm_stream.common.http_replies import ENCODINGS, UnreadableReply, read_body, scores_limit
from gvm_stream.config import Config
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.estimators.losses import TeacherLogprobs, reverse_kl
from gvm_stream.methods.base import Forward, LearnerContext, LearnerMethod, OptimizerStep
from gvm_stream.models.files import small_files
from gvm_stream.models.identity import token_ids
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.sample import Sample, SampleKey

if TYPE_CHECKING:
    import httpx2
    from torch import Tensor
    from transformers import PreTrainedModel

    from gvm_stream.models.packing import MicroBatch

UNKNOWN_LOGPROB = -20.0
"""Log-prob of a token that the teacher does not have. Models with one tokenizer pad their embeddings to different
sizes, and the policy may sample from its padding."""
API_KEY = "VLLM_API_KEY"
MAX_REQUESTS = 64
"""Largest number of requests in flight, which the server runs together."""
TIMEOUT_S = 600.0
TEXT = "The sum of 17 and 25 is 42.\n"


class TeacherScores(NamedTuple):
    """Teacher log-probs [N] of the N loss tokens of a micro-batch, and the ids and log-probs [N, K] of the teacher's
    top-k tokens at these positions."""

    sampled: Tensor
    tokens: Tensor
    logprobs: Tensor


class DistillationMethod(LearnerMethod):
    needs_rows = False

    @property
    def enabled(self) -> bool:
        return bool(self.config.learner.teacher) or self.loss.needs_lesson or self.loss.taught

    @property
    def needs_no_reward(self) -> bool:
        return self.loss.taught

    def models(self) -> dict[str, str]:
        source = self.config.learner.teacher_source
        return {} if source.startswith(("http://", "https://")) else {"learner.teacher": source}

    def validate_models(self, skeleton: Callable[[], PreTrainedModel | None]) -> None:
        if self.models() and all(
            small_files(one).is_dir() for one in (self.config.model.source, *self.models().values())
        ):
            check_tokens(self.config)

    def setup(self, learner: LearnerContext) -> None:
        self.teacher = LocalTeacher(self.config, learner) if self.models() else ServerTeacher(self.config)

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        self._scores = self.teacher.scores(step.micro_batches)
        return {}

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        if forward.first_pass:
            yield
            return
        scores, batch = next(self._scores), forward.batch
        forward.candidate_ids = scores.tokens
        yield
        teacher_logprobs = TeacherLogprobs(
            batch.padded(scores.sampled), batch.padded(scores.logprobs), forward.candidate_logprobs
        )
        forward.responses = replace(forward.responses, lesson=teacher_logprobs)
        detached = replace(teacher_logprobs, learner=teacher_logprobs.learner.detach())
        forward.kl = reverse_kl(detached, rest=True).where(batch.mask, 0.0)


def check_tokens(config: Config) -> None:
    """Raise ModelError if the teacher has another token for an id of the model: it would score other texts."""
    sources = {"model.path": config.model.source, "learner.teacher": config.learner.teacher_source}
    own, other = (token_ids(one) or load_tokenizer(one, key=key).get_vocab() for key, one in sources.items())
    if config.data.images:
        _check_images(config)
    for token, number in sorted(own.items(), key=itemgetter(1)):
        if other.get(token) != number:
            raise ModelError(
                f"learner.teacher = {config.learner.teacher!r} has other tokens than model.path = "
                f"{config.model.path!r}: {token!r} is {number} for the model and {other.get(token, 'unknown')} for the "
                "teacher. Only models with the same tokenizer can teach each other"
            )


def _check_images(config: Config) -> None:
    """Raise ModelError unless the teacher's processor makes the tokens and pixels that the model's does."""
    import numpy as np

    from gvm_stream.models.vision.image_ids import PROBE
    from gvm_stream.models.vision.processor import PromptImages

    with suppress(ConfigError):  # it sees no images
        own, other = (
            PromptImages(source, config.data.processor_kwargs).processed(PROBE)
            for source in (config.model.source, config.learner.teacher_source)
        )
        if np.array_equal(own.tokens, other.tokens) and np.array_equal(
            own.inputs["pixel_values"], other.inputs["pixel_values"]
        ):
            return
    raise ModelError(
        f"learner.teacher = {config.learner.teacher!r} does not take images as model.path = {config.model.path!r} "
        "does; expected a model with the same processor"
    )


class LocalTeacher:
    """The model `learner.teacher`. Its passes run inside those of the policy, so it is computed in the same types."""

    def __init__(self, config: Config, learner: LearnerContext) -> None:
        check_tokens(config)
        self._model = learner.load_frozen(config.learner.teacher_source)
        self._temperature, self._top_k = config.sampling.temperature, config.learner.teacher_top_k
        self._shared: int = min(model.config.get_text_config().vocab_size for model in (self._model, learner.model))
        """Number of tokens that both models have."""

    def scores(self, batches: Sequence[MicroBatch]) -> Iterator[TeacherScores]:
        return map(self._scores, batches)

    def _scores(self, batch: MicroBatch) -> TeacherScores:
        import torch

        from gvm_stream.models.forward import response_states
        from gvm_stream.models.lm_head import head_of
        from gvm_stream.models.logprobs import likeliest_tokens, token_logprobs

        known = replace(batch, token_ids=batch.token_ids.where(batch.token_ids < self._shared, 0))
        with torch.no_grad():
            hidden, weight, softcap = head_of(self._model, response_states(self._model, known))
            weight = weight[: self._shared]
            tokens = likeliest_tokens(hidden, weight, min(self._top_k, len(weight)), self._temperature, softcap)
            asked = torch.cat([known.target_ids[:, None], tokens], 1)
            logprobs, _ = token_logprobs(hidden, weight, asked, self._temperature, softcap)
        sampled = logprobs[:, 0].where(batch.target_ids < self._shared, UNKNOWN_LOGPROB)
        return TeacherScores(sampled, tokens, logprobs[:, 1:])


class ServerTeacher:
    """The first model of the server at `learner.teacher`. Every problem with it is a ModelError with the URL."""

    def __init__(self, config: Config) -> None:
        from gvm_stream.models.loading import model_config

        if find_spec("httpx2") is None:
            raise ConfigError(
                f"a server as learner.teacher needs httpx2, which is not installed: {install_advice('vllm-server')}"
            )
        import httpx2

        self._url, self._top_k = config.learner.teacher.rstrip("/"), config.learner.teacher_top_k
        key = os.environ.get(API_KEY)
        self._open = partial(
            httpx2.Client,
            headers={"authorization": f"Bearer {key}"} if key else {},
            limits=httpx2.Limits(max_connections=MAX_REQUESTS),
            timeout=TIMEOUT_S,
            transport=httpx2.HTTPTransport(retries=3),
        )
        with self._open() as client:
            self._name = self._ask(client, "GET", "v1/models", None)["data"][0]["id"]
            body = {"model": self._name, "prompt": TEXT, "add_special_tokens": False}
            found = self._ask(client, "POST", "tokenize", body)["tokens"]
        tokenizer = load_tokenizer(config.model.source)
        self._vocab_size = model_config(config.model.source).get_text_config().vocab_size
        self._shared = len(tokenizer)
        """Number of tokens that the teacher is known to have."""
        expected = tokenizer(TEXT, add_special_tokens=False)["input_ids"]
        if found != expected:
            raise ModelError(
                f"the teacher {self._url} ({self._name}) has other tokens than model.path = {config.model.path!r}: "
                f"{TEXT!r} is {found} for it and {expected} for the model. Only models with the same tokenizer can "
                "teach each other"
            )

    def scores(self, batches: Sequence[MicroBatch]) -> Iterator[TeacherScores]:
        """Ask for all responses at once, since the server is fastest with many."""
        import torch

        with self._open() as client, ThreadPoolExecutor(MAX_REQUESTS) as pool:
            answers = [[pool.submit(self._score, client, sample) for sample in batch.samples] for batch in batches]
            for batch, futures in zip(batches, answers, strict=True):
                entries = [entry for future in futures for entry in future.result()]
                sampled, tokens, logprobs = zip(*entries, strict=True)
                device, top_k = batch.token_ids.device, min(map(len, tokens))
                yield TeacherScores(
                    torch.tensor(sampled, device=device),
                    torch.tensor([best[:top_k] for best in tokens], device=device),
                    torch.tensor([best[:top_k] for best in logprobs], device=device),
                )

    def _score(self, client: httpx2.Client, sample: Sample) -> list[tuple[float, list[int], list[float]]]:
        """Return the log-prob of each loss token, and the top-k tokens with theirs."""
        row = [*sample.prompt_ids.tolist(), *sample.response_ids.tolist()]
        known = [token if token < self._shared else 0 for token in row]
        body = {"model": self._name, "prompt": known, "max_tokens": 1, "prompt_logprobs": self._top_k}
        found = self._ask(client, "POST", "v1/completions", body, len(row))["choices"][0]["prompt_logprobs"]
        result = []
        for position in sample.prompt_ids.size + sample.loss_mask.nonzero()[0]:
            scores = {int(token): entry["logprob"] for token, entry in found[position].items()}
            scores = {token: logprob for token, logprob in scores.items() if token < self._vocab_size}
            best = sorted(scores, key=scores.__getitem__, reverse=True)[: self._top_k]
            result.append((scores.get(row[position], UNKNOWN_LOGPROB), best, [scores[token] for token in best]))
        return result

    def _ask(self, client: httpx2.Client, method: str, route: str, body: dict[str, Any] | None, tokens: int = 0) -> Any:  # noqa: ANN401
        """`tokens` is the number of those that the reply scores."""
        import httpx2

        try:
            with client.stream(method, f"{self._url}/{route}", json=body, headers=ENCODINGS) as answer:
                content = read_body(answer, scores_limit(tokens, self._top_k))
        except UnreadableReply as error:
            raise ModelError(f"the teacher {self._url} has sent {error}") from error
        except httpx2.HTTPError as error:
            reason = str(error) or type(error).__name__
            raise ModelError(f"the teacher {self._url} cannot be reached: {reason}") from error
        if answer.status_code != httpx2.codes.OK:
            raise ModelError(
                f"the teacher {self._url} answers {route} with status {answer.status_code}: "
                f"{' '.join(hidden(content.decode(errors='replace')).split())[:300]}"
            )
        return json.loads(content)
