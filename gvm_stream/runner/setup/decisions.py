"""Decides what a run needs from what the model, the data and the machine are."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

import msgspec

from gvm_stream.config import BUDGETS, Config, DataSection, VerifierSection
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.engine import TINY, TRANSFORMERS_MAX_TOKENS, best_engine
from gvm_stream.config.overrides import AnyOverrides
from gvm_stream.config.recipes import DEFAULT_RECIPE, RECIPES
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.data import chat_template
from gvm_stream.config.rules.engine import kept_message_mib, needs_bfloat16_on_vllm
from gvm_stream.config.verifier import MODEL_KINDS, used_kinds
from gvm_stream.data.chat_template import PromptEncoder
from gvm_stream.data.check import Problem
from gvm_stream.data.code_rows import LIVE_COLUMNS
from gvm_stream.data.context_window import context_window
from gvm_stream.data.prepare import load_tokenizer
from gvm_stream.data.prompts import Prompt
from gvm_stream.data.row_sample import RowSample
from gvm_stream.data.rows.prompt import read_prompt
from gvm_stream.data.sources import RawRow, source_rows
from gvm_stream.data.store import describe_bad_rows
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.gpu_info import visible_gpus
from gvm_stream.models.files import ADAPTER, read_settings, with_revision
from gvm_stream.processes.system import usable_cpus
from gvm_stream.runner.forecast import forecast
from gvm_stream.runner.preflight import preflight
from gvm_stream.runner.setup.adapters import decide_quantized, decide_updates
from gvm_stream.runner.setup.answers import (
    CODE,
    REASONING_TOKENS,
    AnswerForm,
    form_for,
    form_of,
    verifier_given,
    with_room,
)
from gvm_stream.runner.setup.code import are_tests, decide_limits
from gvm_stream.runner.setup.columns import ROWS, decide_columns, note_unused_columns
from gvm_stream.runner.setup.cpu_settings import fit_to_cpu
from gvm_stream.runner.setup.dataset import decide_source
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.images import decide_by_keys, note_images
from gvm_stream.runner.setup.pace import decide_pace
from gvm_stream.runner.setup.split import decide_tasks
from gvm_stream.runner.setup.survey import MAX_ANSWER_CHARACTERS, Survey
from gvm_stream.runner.setup.training import decide_training
from gvm_stream.runner.setup.workload import estimate_workload
from gvm_stream.sizing.memory_needs import shape_of
from gvm_stream.sizing.weights_folder import SharedMemory
from gvm_stream.verify.code import shared_sandbox
from gvm_stream.wording import Wording

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FIRST = {
    "gsm8k": r"\A\s*([-+]?[\d,]*\d)",
    "choice": r"\A\s*\(?([A-Za-z])\b",
    "exact": r"\A\s*(.+?)\.?(?:\n|\Z)",
}
"""Patterns for short answers at the beginning of a response."""
OPTIONS = re.compile(r"\bA\b.*\bB\b", re.DOTALL | re.IGNORECASE)
TOOL_TOKENS = 512
"""Number of tokens that a response gets for tool calls and their results."""
AGENT_PROMPT_TOKENS = 1024
"""Number of tokens that a prompt gets for the instructions and tools that an agent adds to its row."""
NO_LIMIT = 1 << 30
LONGEST_TOKENS = 1 << 16
"""Largest `data.max_prompt_tokens` for a model whose context window is not known."""


def decide(model: str, data: str, overrides: AnyOverrides = (), *, out: Path = Path("run.toml")) -> Draft:
    """Return the configuration for a model and a data set, as it would be written to `out`. Nothing is written or
    printed. The values of `overrides` are final, and errors are in their wording."""
    import torch

    if out.parent != Path():  # relative paths would be taken for those of its folder
        model, data = (str(Path(name).absolute()) if os.path.exists(name) else name for name in (model, data))
    draft = Draft(str(out), overrides)
    draft.decide("run.dir", f"runs/{Path(data).stem}", "below the folder in which the run is started")
    if not any(draft.given(f"run.{budget}") for budget in BUDGETS):
        draft.decide("run.steps", 100, "batches; a run that has ended continues with --resume and more steps")
    source = with_revision(model, str(draft.given("model.revision")))
    tokenizer = load_tokenizer(source, chat_template=str(draft.given("data.chat_template")))
    size = shape_of(source).parameters
    draft.decide("model.path", model, f"{float(f'{size / 1e6:.3g}'):,g} million parameters")
    if "verifier.function" in draft and "verifier.weights" not in draft:
        draft.decide("verifier.kind", "python", "verifier.function is given")
    for kind in sorted(MODEL_KINDS):
        if f"verifier.{kind}" in draft and "verifier.weights" not in draft:
            draft.decide("verifier.kind", kind, f"verifier.{kind} is given")
    if "environment.agent" in draft and not any(f"verifier.{key}" in draft for key in ("weights", "functions")):
        draft.decide("verifier.kind", "agent", "no other reward is given, so the agent returns it")
    if "producer.engine_options" in draft:
        draft.decide("producer.engine", "vllm", "producer.engine_options are given")
    decide_by_keys(draft, source)
    draft.decide("run.recipe", DEFAULT_RECIPE, RECIPES[DEFAULT_RECIPE].description)
    draft.decide("data.format", *_format(tokenizer))
    with draft.without("data.choice_answer"):  # which is refused until the columns with the options are known
        decide_source(draft, data)
        columns = decide_columns(draft, data)
    gpus = 0 if draft.given("learner.device") == draft.given("producer.device") == "cpu" else torch.cuda.device_count()
    own_engine = "producer.engine" in draft
    decide_machine(draft, size, gpus)
    refuse(chat_template(draft.config()))
    if rank := read_settings(source, ADAPTER).get("r"):
        draft.decide("learner.lora_rank", rank, "the model is an adapter, which is trained on; 0 would merge it")
    if draft.config().producer.uses_vllm and needs_bfloat16_on_vllm(source):
        draft.decide("model.dtype", "bfloat16", "vLLM computes linear attention in no other")
    decide_quantized(draft)
    config = draft.config()
    reader = config.verifier
    rows = _sample(config)
    if not verifier_given(draft) and (
        config.data.answer_column in LIVE_COLUMNS or are_tests([row.answer for row in rows])
    ):
        reader = msgspec.structs.replace(reader, kind="code")
    with shared_sandbox(reader.code), draft.without("verifier.code.wall_s"):  # refused until the timeout fits it
        prompts = _read(config.data, reader, rows, draft.wording)
        if "code" in used_kinds(reader):
            form = _decide_code(draft, tokenizer, prompts, tiny=size < TINY)
        else:
            form = _decide_verifier(draft, tokenizer, prompts, tiny=size < TINY)
        survey = _decide_lengths(draft, tokenizer, prompts, form)
    if "code" in used_kinds(reader) or survey.max_tests:
        decide_limits(draft, survey.max_tests)
    if not (gpus or own_engine):
        _prefer_shared_prefixes(draft, source)
    if config.data.images:
        note_images(draft, survey)
    note_unused_columns(draft, columns, prompts, survey.categories)
    draft.notes.extend(f"{line}." for line in describe_bad_rows(survey.totals))
    survey = decide_tasks(draft, survey)
    cards = visible_gpus() if gpus else ()
    decide_training(draft, survey.checksums, tiny=size < TINY, gpu=gpus > 0, cards=cards, rows=survey.rows)
    if not gpus:
        fit_to_cpu(draft, shape_of(source))
    if size >= TINY:  # a tiny model is merged in no time
        decide_updates(draft, shape_of(source), cards)
    batch_s = decide_pace(draft, shape_of(source), cards, SharedMemory.here(), survey.prompts) if cards else 0.0
    config = draft.config()
    train, heldout = survey.split_sizes(config.data.heldout_share)
    length = min(_mean_tokens(tokenizer, prompts) + survey.image_tokens, config.data.max_prompt_tokens)
    work = estimate_workload(config, prompts=train, prompt_tokens=length, size=size, gpu=gpus > 0, batch_s=batch_s)
    decide_evaluation(draft, work, [] if config.environment.id else heldout)
    if (mebibytes := kept_message_mib(draft.config())) > config.stream.max_message_mib:
        draft.decide("stream.max_message_mib", mebibytes, "holds a group with the tokens that sampling has kept")
    preflight(draft.config())  # what was given has to go with the rest
    draft.forecast = forecast(draft.config(), cards, train)
    return draft


def _mean_tokens(tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt]) -> float:
    """Return the mean length of some of the prompts, without their common beginning, which is computed once."""
    texts = [prompt.text for prompt in prompts[:: 1 + len(prompts) // 32]]
    common = len(os.path.commonprefix(texts))  # noqa: RUF071
    return fmean(len(tokenizer(text[common:], verbose=False)["input_ids"]) for text in texts)


def _format(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str]:
    if tokenizer.chat_template:
        return "chat", "the model has a chat template"
    return "raw", "the model has no chat template, so it continues with the text of the prompt"


def _sample(config: Config) -> list[RawRow]:
    """Return a random sample of the training rows. If they have few different answers, it has each of them."""

    def answer(row: RawRow) -> list[str]:
        return [str(row.answer)[:200]] if isinstance(row.answer, str | int | float) else []

    rows = source_rows(prompt_sources(config.data, "train")[0], "train", verifier=config.verifier)
    return RowSample(ROWS, attrgetter("columns"), answer).of(rows)


def _read(data: DataSection, reader: VerifierSection, rows: Sequence[RawRow], wording: Wording) -> list[Prompt]:
    """Return the usable prompts, without their tokens. Raise DataError if there are none."""
    data = msgspec.structs.replace(data, max_prompt_tokens=max(data.max_prompt_tokens, LONGEST_TOKENS))
    read = [read_prompt(data, reader, None, "train", row) for row in rows]
    prompts = [prompt for prompt in read if isinstance(prompt, Prompt)]
    if not prompts:
        problem = next(problem.detail for problem in read if isinstance(problem, Problem))
        raise DataError(f"{wording.data(data.train)}: none of {len(rows)} sampled rows can be used: {problem}")
    return prompts


def decide_machine(draft: Draft, size: int, gpus: int) -> None:
    """Choose engine and devices for a model of `size` parameters, given this machine's number of GPUs."""
    spares_gpu = gpus > 0 and draft.given("producer.device") == "cpu"
    draft.decide("producer.engine", *best_engine(tiny=size < TINY, spares_gpu=spares_gpu))
    for section in ("producer", "learner"):
        found = "`gvm-stream run` divides the GPUs and their memory" if gpus else "this machine has none"
        draft.decide(f"{section}.device", "auto", f"a GPU if there is one; {found}")
        if not gpus:
            draft.decide(f"{section}.threads", max(1, int(usable_cpus()) // 2), "half of the processors")
    if gpus:
        draft.decide("learner.gradient_checkpointing", True, "far less memory for a third more computation")


def _prefer_shared_prefixes(draft: Draft, source: str) -> None:
    """Take the transformers engine in the place of vLLM where it is faster on a CPU."""
    from gvm_stream.models.loading import load_skeleton
    from gvm_stream.models.sharing import sharing_problem
    from gvm_stream.producers.engines.transformers.slots import attends_to_all

    config = draft.config()
    if config.producer.engine == "vllm" and config.sampling.max_tokens <= TRANSFORMERS_MAX_TOKENS:
        model = load_skeleton(source)
        if attends_to_all(model, config.max_length) and not sharing_problem(model):
            draft.revise("producer.engine", "transformers", "on a CPU, it starts sooner than vLLM and keeps up here")


def _decide_verifier(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], *, tiny: bool
) -> AnswerForm:
    """Decide how answers are judged, and what the model is told about them. Return what the gold answers are."""
    config, given = draft.config(), verifier_given(draft)
    answers = [prompt.answer for prompt in prompts]
    form = form_for(config.verifier, answers) if given else form_of(answers, config.data.train, draft.wording)
    form = with_room(form, [prompt.text for prompt in prompts])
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


def _decide_code(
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


def _decide_lengths(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], form: AnswerForm
) -> Survey:
    """Decide on the lengths of prompts and responses, from all rows. `prompts` is a sample of them."""
    config, limit_given = draft.config(), "data.max_prompt_tokens" in draft
    window, thinks = context_window(config), PromptEncoder(tokenizer, config.data, source=config.model.source).thinks()
    agent, half = bool(config.environment.agent), (window or NO_LIMIT) // 2

    def response(answer_tokens: int) -> int:
        minimum = 16 if config.data.format == "chat" else 1  # a chat model says a few words more
        extra = thinks * form.thinking_tokens + TOOL_TOKENS * bool(config.environment.tools or agent)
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
        too_long = f", from {context}" * (survey.too_long > 0 and not limit_given)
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
