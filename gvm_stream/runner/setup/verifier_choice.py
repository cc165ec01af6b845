"""Finds out what the gold answers are, and chooses the verifier, its limits and the instruction that go with them."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from gvm_stream.common.processes.system import usable_cpus
from gvm_stream.config import VerifierSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.config.wording import COMMAND_LINE, Wording
from gvm_stream.errors import ConfigError
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.verify.code.gold import read_tests
from gvm_stream.verify.code.syntax import statements
from gvm_stream.verify.gold_answers import gold_problem
from gvm_stream.verify.text_match import gold_text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

REASONING_TOKENS = 512
LATEX = re.compile(r"\\(?!boxed)[a-z]{2,}|\\[(\[]|\$[A-Za-z(][^$\n]{0,80}\$")
FIRST = {
    "gsm8k": r"\A\s*([-+]?[\d,]*\d)",
    "choice": r"\A\s*\(?([A-Za-z])\b",
    "exact": r"\A\s*(.+?)\.?(?:\n|\Z)",
}
"""Patterns for short answers at the beginning of a response."""
OPTIONS = re.compile(r"\bA\b.*\bB\b", re.DOTALL | re.IGNORECASE)
START_S = 0.02
"""Time that the sandbox may need around a test on a busy machine, in seconds."""
TEST_S, MAX_TESTS_S = 1.5, 60.0
"""Seconds for which a verdict waits for each test on standard input, and for all of them."""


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


def decide_verifier(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], *, tiny: bool
) -> AnswerForm:
    """Decide how answers are judged, and what the model is told about them. Return what the gold answers are."""
    config, given = draft.config(), verifier_given(draft)
    answers = [prompt.answer for prompt in prompts]
    form = _form_for(config.verifier, answers) if given else form_of(answers, config.data.train, draft.wording)
    form = _with_room(form, [prompt.text for prompt in prompts])
    if not given and form.kind == "choice" and not _majority(OPTIONS.search(prompt.text) for prompt in prompts):
        raise ConfigError(
            f"{draft.wording.data(config.data.train)}: the answers are option letters, but most prompts show no "
            f"options; name their columns with {draft.wording.setting('data.choice_columns')}, or say with "
            f"{draft.wording.setting('verifier.kind', 'choice')} that they are there"
        )
    marker = config.verifier.answer_marker
    if config.data.format == "raw":
        draft.decide("verifier.overlong.mode", "score", "without a chat template, responses go on to the cap")
        if not given and form.kind in FIRST and not any("\n" in answer for answer in answers):
            draft.decide("verifier.kind", "regex", "without a chat template, a response goes on after its answer")
            draft.decide("verifier.patterns.answer", FIRST[form.kind], "a response has to begin with its answer")
            return form._replace(max_tokens=0)
    if not given:
        draft.decide("verifier.kind", form.kind, form.reason)
    if marker and form.instruction:
        instruction = f"Please reason step by step, and end with {marker} and nothing but your final answer."
        form = form._replace(instruction=instruction, max_tokens=form.max_tokens or REASONING_TOKENS)
    marks = [marker] if marker else ["boxed", "####"]
    told = sum(any(mark in prompt.text for mark in marks) for prompt in prompts) >= 0.95 * len(prompts)
    if form.instruction and not (told or tiny or config.data.format == "raw"):
        _instruct(draft, tokenizer, prompts, form)
    return form


def _majority(found: Iterable[object]) -> bool:
    votes = [bool(one) for one in found]
    return 2 * sum(votes) >= len(votes)


def decide_code(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], *, tiny: bool
) -> AnswerForm:
    if not verifier_given(draft):
        draft.decide("verifier.kind", CODE.kind, CODE.reason)
    draft.decide("verifier.workers", min(16, max(1, int(usable_cpus()) // 2)), "programs that are tested at a time")
    if draft.config().data.format == "raw":
        draft.decide("verifier.overlong.mode", "score", "without a chat template, responses go on to the cap")
    elif not tiny:
        _instruct(draft, tokenizer, prompts, CODE)
    return CODE


def _instruct(draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], form: AnswerForm) -> None:
    """Tell the model how to answer, if its chat template takes a system message and has not been applied already."""
    config = draft.config()
    if config.environment.agent:
        return
    encoder = PromptEncoder(tokenizer, config.data, source=config.model.source).with_system(form.instruction)
    if all(encoder.is_rendered(prompt.text) for prompt in prompts):
        draft.notes.append("The prompts have their chat template already, and are taken as they are.")
    elif isinstance(encoder.encode([{"role": "user", "content": "1"}]), list):
        draft.decide("data.system", form.instruction, "so that the verifier finds the answer")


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


def _form_for(verifier: VerifierSection, answers: Sequence[str]) -> AnswerForm:
    """Return what goes with the verifiers that the user has chosen. Only the user knows what a model has to be told for
    a function, a service or a pattern."""
    kinds, known = used_kinds(verifier), {form.kind: form for form in FORMS}
    known |= {"numeric": known["gsm8k"], "exact": known["exact"]._replace(instruction=_only(answers))}
    form = next((known[kind] for kind in kinds if kind in known), AnswerForm("", kinds[0], ""))
    if known.keys() >= {*kinds}:
        return form
    return form._replace(instruction="", max_tokens=form.max_tokens or REASONING_TOKENS)


def _with_room(form: AnswerForm, prompts: Sequence[str]) -> AnswerForm:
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


def are_tests(values: Sequence[object]) -> bool:
    """Return whether most of the filled cells of a column hold tests, judged by about 20 from all over it."""
    filled = [value for value in values if value]
    filled = filled[:: 1 + len(filled) // 20]
    return 2 * sum(map(_is_tests, filled)) > len(filled)


def _is_tests(value: object) -> bool:
    for entry in ("", "any"):  # another column may name it
        try:
            code = read_tests(value, entry).asserts
        except ValueError:
            continue
        return not code or bool(re.search(r"\bassert", code) and statements(code))
    return False


def decide_limits(draft: Draft, max_tests: int, max_calls: int) -> None:
    """Decide on the time and memory of a program that has up to `max_tests` runs, or `max_calls` calls in one run."""
    limits = VerifierSection().code
    if max_calls and "verifier.timeout_s" not in draft:
        draft.decide(
            "verifier.code.cpu_s", min(30.0, limits.cpu_s + max_calls // 5), f"for up to {max_calls:,} calls together"
        )
        draft.decide("verifier.code.wall_s", 2 * float(str(draft.given("verifier.code.cpu_s"))), "twice the CPU time")
    if (max_tests or max_calls) and "verifier.timeout_s" not in draft:
        draft.decide("verifier.code.memory_mib", 1024, "programs for contests ask for large stacks")
    wall_s = float(str(draft.given("verifier.code.wall_s") or limits.wall_s))
    tests_s = min(max_tests * TEST_S, MAX_TESTS_S) + max_tests * START_S
    draft.decide("verifier.timeout_s", math.ceil(wall_s + 5 + tests_s), "the program's time and the sandbox's")
