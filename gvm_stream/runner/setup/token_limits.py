"""Decides how many tokens a prompt and a response may have."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from gvm_stream.errors import DataError
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.survey import MAX_ANSWER_CHARACTERS, Survey
from gvm_stream.runner.setup.verifier_choice import AnswerForm
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.context_window import context_window
from gvm_stream.tasks.data.prompts import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOOL_TOKENS = 512
"""Number of tokens that a response gets for tool calls and their results."""
AGENT_PROMPT_TOKENS = 1024
"""Number of tokens that a prompt gets for the instructions and tools that an agent adds to its row."""
NO_LIMIT = 1 << 30
LONGEST_TOKENS = 1 << 16
"""Largest `data.max_prompt_tokens` for a model whose context window is not known."""


def decide_lengths(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], form: AnswerForm
) -> Survey:
    """Decide on the lengths of prompts and responses, from all rows. `prompts` is a sample of them."""
    config, limit_given = draft.config(), "data.max_prompt_tokens" in draft
    window, thinks = context_window(config), PromptEncoder(tokenizer, config.data, source=config.model.source).thinks()
    agent, half = bool(config.environment.agent), (window or NO_LIMIT) // 2

    def response(answer_tokens: int) -> int:
        minimum = 16 if config.data.format == "chat" else 1  # a chat model says a few words more
        extra = (form.thinking_tokens if thinks else 0) + (TOOL_TOKENS if config.environment.tools or agent else 0)
        return (form.max_tokens or max(minimum, _power_of_two(2 * answer_tokens + 2))) + extra

    typical = len(tokenizer(max((one.answer for one in prompts), key=len)[:MAX_ANSWER_CHARACTERS])["input_ids"])
    reserved = min(response(typical), (window or NO_LIMIT) // 4)
    reserved = max(config.sampling.max_tokens if "sampling.max_tokens" in draft else reserved, config.eval.max_tokens)
    fitting = window - reserved if window and window > reserved else LONGEST_TOKENS

    def limit_for(longest: int) -> int:
        if limit_given:
            return config.data.max_prompt_tokens
        return min(_power_of_two(longest), max(longest, half), fitting)

    survey = Survey(config, tokenizer, limit_for, answers=not form.max_tokens)
    context = (
        f"the context of {window:,} tokens with {reserved:,} for the response" if window else f"{fitting:,} tokens"
    )
    if not survey.prompts:
        too_long = f", from {context}" if survey.too_long and not limit_given else ""
        raise DataError(f"{draft.wording.data(config.data.train)}: no row can be used: {survey.problem}{too_long}")
    reason = f"holds the longest of all {survey.prompts:,} prompts"
    if survey.too_long:
        reason = f"holds {survey.prompts:,} prompts; {survey.too_long:,} rows are left out, too long for {context}"
    limit, wanted = survey.max_prompt_tokens, response(survey.answer_tokens)
    if agent and not limit_given:
        spare = fitting if "sampling.max_tokens" in draft else min(fitting, max(half, (window or NO_LIMIT) - wanted))
        limit = max(limit, min(limit + AGENT_PROMPT_TOKENS, spare))
        reason += f", and {limit - survey.max_prompt_tokens:,} tokens that the agent may add"
    draft.decide("data.max_prompt_tokens", limit, reason)
    room = (window or NO_LIMIT) - limit
    reason = "room for reasoning" if form.max_tokens else f"the longest answer has {survey.answer_tokens} tokens"
    if thinks:
        reason = f"{form.thinking_tokens:,} more than an answer needs"
    if config.environment.tools or agent:
        reason += f", and {TOOL_TOKENS} are for tool calls and their results"
    if wanted > room:
        wanted, reason = room, f"what the context of {window:,} tokens has room for beside data.max_prompt_tokens"
        if room < survey.max_prompt_tokens and not (limit_given or "sampling.max_tokens" in draft):
            draft.notes.append(
                f"The longest prompt has {survey.max_prompt_tokens:,} tokens, which leaves {room:,} for every "
                "response. A lower data.max_prompt_tokens leaves such rows out instead."
            )
    if thinks:
        draft.decide("eval.greedy", False, "greedy decoding can make a thinking model repeat itself up to max_tokens")
        reason += "; the model begins with thinking"
        if "enable_thinking" in str(tokenizer.chat_template):
            reason += ", unless data.chat_template_kwargs.enable_thinking = false"
    draft.decide("sampling.max_tokens", wanted, reason)
    return survey


def _power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()
