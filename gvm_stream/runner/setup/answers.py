"""Finds out what the gold answers are, and with it the verifier, the instruction and the room for a response."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from gvm_stream.config import VerifierSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.errors import ConfigError
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.verify.answers import gold_text
from gvm_stream.verify.golds import gold_problem
from gvm_stream.wording import COMMAND_LINE, Wording

REASONING_TOKENS = 512
LATEX = re.compile(r"\\(?!boxed)[a-z]{2,}|\\[(\[]|\$[A-Za-z(][^$\n]{0,80}\$")


class AnswerForm(NamedTuple):
    """Answer format of a data set, and the settings that follow from it."""

    reason: str
    kind: str
    pattern: str
    """Regular expression for such an answer."""
    share: float = 0.95
    """Smallest share of answers that must match."""
    instruction: str = "Please reason step by step, and put your final answer within \\boxed{}."
    """Instruction that makes a chat model answer in a form that the verifier finds."""
    max_tokens: int = REASONING_TOKENS
    """`max_tokens` of a response; 0 means twice the longest gold answer."""
    thinking_tokens: int = 4096
    """Additional tokens for a model whose chat template has it think before it answers."""


FORMS = (
    AnswerForm("the answers are solutions that end with #### and a number", "gsm8k", r"####"),
    AnswerForm("the answers are whole numbers; the last number of a response counts", "gsm8k", r"\A[-+]?[\d,]+\Z"),
    AnswerForm(
        "the answers are option letters",
        "choice",
        "",
        instruction="Please reason step by step, and put the letter of the right option within \\boxed{}.",
    ),
    AnswerForm("the answers are JSON", "json", r"\A[{\[]", instruction="", max_tokens=0),
    AnswerForm("the answers are mathematics", "math", r"\\boxed|\A(?=.*[\\\d]).{1,200}\Z", share=0.5, max_tokens=2048),
    AnswerForm("the answers are short texts", "exact", r"\A.{1,200}\Z", max_tokens=0),
)
"""Known answer forms; the first that fits is taken."""
CODE = AnswerForm(
    "the answers are tests of programs",
    "code",
    "",
    instruction="Write the complete solution in Python, in one ```python code block.",
    max_tokens=1024,
)
FEW = 10
"""Largest number of different texts that a model is told to choose from."""


def verifier_given(draft: Draft) -> bool:
    verifier = draft.config().verifier
    return "verifier.kind" in draft or bool(verifier.weights or verifier.functions) or verifier.kind == "agent"


def form_of(answers: Sequence[str], data: str, wording: Wording = COMMAND_LINE) -> AnswerForm:
    """Return what the answers are. Raise ConfigError if no verifier can compare them with a response."""
    for form in FORMS:
        settings = VerifierSection(kind=form.kind)
        matching = sum(bool(re.search(form.pattern, answer, re.DOTALL)) for answer in answers)
        readable = sum(not gold_problem(settings, "", answer) for answer in answers)
        if matching >= form.share * len(answers) and readable >= 0.95 * len(answers):
            return form if form.kind != "exact" else form._replace(instruction=_only(answers))
    raise ConfigError(
        f"{wording.data(data)}: the answers are long texts, which no response repeats; say with "
        f"{wording.setting('verifier.kind', 'NAME')} how to judge a response (docs/rewards.md)"
    )


def _only(answers: Sequence[str]) -> str:
    different = sorted(set(map(gold_text, answers)))
    if len(different) <= min(FEW, len(answers) // 2):
        return f"Answer with nothing but one of these: {', '.join(different)}"
    return "Answer with nothing but the answer itself."


def form_for(verifier: VerifierSection, answers: Sequence[str]) -> AnswerForm:
    """Return what goes with the verifiers that the user has chosen. Only the user knows what a model has to be told for
    a function, a service or a pattern."""
    kinds, known = used_kinds(verifier), {form.kind: form for form in FORMS}
    known |= {"numeric": known["gsm8k"], "exact": known["exact"]._replace(instruction=_only(answers))}
    form = next((known[kind] for kind in kinds if kind in known), AnswerForm("", kinds[0], ""))
    if known.keys() >= {*kinds}:
        return form
    return form._replace(instruction="", max_tokens=form.max_tokens or REASONING_TOKENS)


def with_room(form: AnswerForm, prompts: Sequence[str]) -> AnswerForm:
    """Return the form for problems from competitions if the prompts are typeset like these, or else `form`. Their
    answers may be whole numbers, like those of word problems."""
    if (
        not form.max_tokens
        or form.kind == "choice"
        or 3 * sum(bool(LATEX.search(text)) for text in prompts) < len(prompts)
    ):
        return form
    reason = "the prompts are mathematics in LaTeX, as in competitions"
    return form._replace(reason=reason, kind="math", max_tokens=4096, thinking_tokens=12288)
