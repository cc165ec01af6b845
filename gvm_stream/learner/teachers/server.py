"""A teacher behind the OpenAI routes of a `vllm serve` process, which gives the log-probs of a prompt."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch

from gvm_stream.config import Config
from gvm_stream.data.prepare import load_tokenizer
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.batch import MicroBatch
from gvm_stream.learner.teachers.base import UNKNOWN_LOGPROB, Scores
from gvm_stream.models.loading import model_config

if find_spec("httpx2") is None:
    raise ConfigError(
        'a server as learner.teacher needs httpx2, which is not installed: pip install "gvm-stream[vllm-server]"'
    )
import httpx2

API_KEY = "VLLM_API_KEY"
AT_ONCE = 64
"""Largest number of requests that are under way at the same time. The server runs them together."""
ANSWER_S = 600.0
"""Time in seconds after which a server that does not answer counts as dead."""
TEXT = "The sum of 17 and 25 is 42.\n"


class ServerTeacher:
    """The first model of the server at `learner.teacher`. Every problem with it is a ModelError with the URL."""

    def __init__(self, config: Config) -> None:
        self._url, self._top_k = config.learner.teacher.rstrip("/"), config.learner.teacher_top_k
        key = os.environ.get(API_KEY)
        self._open = partial(
            httpx2.Client,
            headers={"authorization": f"Bearer {key}"} if key else {},
            limits=httpx2.Limits(max_connections=AT_ONCE),
            timeout=ANSWER_S,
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

    def scores(self, batches: Sequence[MicroBatch]) -> Iterator[Scores]:
        """Ask for all responses at once, since the server is fastest with many."""
        with self._open() as client, ThreadPoolExecutor(AT_ONCE) as pool:
            answers = [
                [pool.submit(self._score, client, row, places) for row, places in _responses(batch)]
                for batch in batches
            ]
            for batch, futures in zip(batches, answers, strict=True):
                entries = [entry for future in futures for entry in future.result()]
                sampled, tokens, logprobs = zip(*entries, strict=True)
                device, top_k = batch.tokens.device, min(map(len, tokens))
                yield Scores(
                    torch.tensor(sampled, device=device),
                    torch.tensor([best[:top_k] for best in tokens], device=device),
                    torch.tensor([best[:top_k] for best in logprobs], device=device),
                )

    def _score(
        self, client: httpx2.Client, row: list[int], places: list[int]
    ) -> list[tuple[float, list[int], list[float]]]:
        """Return for each of the places in `row` the log-prob of its token, and the likeliest tokens with theirs."""
        known = [token if token < self._shared else 0 for token in row]
        body = {"model": self._name, "prompt": known, "max_tokens": 1, "prompt_logprobs": self._top_k}
        found = self._ask(client, "POST", "v1/completions", body)["choices"][0]["prompt_logprobs"]
        result = []
        for place in places:
            scores = {int(token): entry["logprob"] for token, entry in found[place].items()}
            scores = {token: logprob for token, logprob in scores.items() if token < self._vocab_size}
            best = sorted(scores, key=scores.__getitem__, reverse=True)[: self._top_k]
            result.append((scores.get(row[place], UNKNOWN_LOGPROB), best, [scores[token] for token in best]))
        return result

    def _ask(self, client: httpx2.Client, method: str, route: str, body: dict[str, Any] | None) -> Any:  # noqa: ANN401
        try:
            answer = client.request(method, f"{self._url}/{route}", json=body)
        except httpx2.HTTPError as error:
            reason = str(error) or type(error).__name__
            raise ModelError(f"the teacher {self._url} is not to be reached: {reason}") from error
        if answer.status_code != httpx2.codes.OK:
            raise ModelError(
                f"the teacher {self._url} answers {route} with status {answer.status_code}: "
                f"{' '.join(answer.text.split())[:300]}"
            )
        return answer.json()


def _responses(batch: MicroBatch) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of every row up to its last response token, and the positions of its response tokens."""
    rows, _, positions = (index.cpu() for index in batch.index)
    for row, tokens in enumerate(batch.tokens.tolist()):
        places = positions[rows == row].tolist()
        yield tokens[: places[-1] + 1], places
