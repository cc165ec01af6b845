"""The greedy and forced answers that an advantage asks for (`Advantage.extra_answers`), as ReMax and BRPO do."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from gvm_stream.errors import ConfigError
from gvm_stream.estimators.base import ExtraAnswers
from gvm_stream.methods.base import ExtraRequest, RequestMethod
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.sample import Int32

FINAL_ANSWER = "\n\n**Final Answer**\n"
"""Text that forces an answer if the verifier expects no marker, as published with BRPO."""


class ExtraAnswersMethod(RequestMethod):
    forcing_ids: Int32
    """Token ids of the text that forces an answer."""

    @cached_property
    def wanted(self) -> ExtraAnswers:
        return self.advantage.extra_answers(self.config.sampling.max_tokens)

    @property
    def enabled(self) -> bool:
        return bool(self.wanted.count)

    def shared_config(self) -> dict[str, str]:
        name, options = os.path.basename(self.config.learner.advantage), self.config.learner.advantage_options
        return {"learner.advantage": name, "learner.advantage_options": str(options)}

    def max_extra_tokens(self) -> Sequence[int]:
        return self.wanted.token_limits(self.config.sampling.max_tokens)

    def setup_producer(self) -> None:
        if not self.wanted.cuts:
            return
        marker, max_tokens = self.config.verifier.answer_marker, self.config.sampling.max_tokens
        text = self.wanted.text or (f"\n{marker}" if marker else FINAL_ANSWER)
        tokens = load_tokenizer(self.config.model.source).encode(text, add_special_tokens=False)
        if self.wanted.cuts[-1] + len(tokens) >= max_tokens:
            raise ConfigError(
                f"learner.advantage_options: after {self.wanted.cuts[-1]} tokens of a response and the {len(tokens)} "
                f"of {text!r}, sampling.max_tokens = {max_tokens} leaves no room for an answer; choose smaller budgets"
            )
        self.forcing_ids = np.array(tokens, np.int32)

    def prompt_requests(self) -> Sequence[ExtraRequest]:
        return [ExtraRequest(self.config.sampling.max_tokens, temperature=0.0)] * self.wanted.greedy

    def response_requests(self, response_ids: Int32) -> Sequence[ExtraRequest]:
        cuts = [cut for cut in self.wanted.cuts if cut < response_ids.size]
        prefixes = [np.concatenate([response_ids[:cut], self.forcing_ids]) for cut in cuts]
        return [ExtraRequest(self.wanted.max_tokens, self.config.sampling.temperature, prefix) for prefix in prefixes]
