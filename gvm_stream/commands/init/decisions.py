"""Decides what a run needs from what the model, the data and the machine are."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gvm_stream.commands.doctor.content import parameters
from gvm_stream.commands.doctor.engines import engine
from gvm_stream.commands.doctor.machine import usable_cpus
from gvm_stream.commands.init.code import are_tests, decide_limits
from gvm_stream.commands.init.dataset import (
    CODE,
    ROWS,
    AnswerForm,
    decide_columns,
    decide_source,
    form_of,
    verifier_given,
)
from gvm_stream.commands.init.draft import Draft
from gvm_stream.commands.preflight import preflight
from gvm_stream.config import DataSection, ProducerSection, VerifierSection
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.rules import check_template, needs_bfloat16_on_vllm
from gvm_stream.config.verifier import used_kinds
from gvm_stream.data.check import Problem
from gvm_stream.data.checkpoint import context_window
from gvm_stream.data.code_rows import LIVE_COLUMNS
from gvm_stream.data.encode import PromptEncoder
from gvm_stream.data.prepare import is_held_out, load_tokenizer, read_prompt
from gvm_stream.data.prompts import Prompt
from gvm_stream.data.sources import RawRow, source_rows
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.models.files import ADAPTER, read_settings, with_revision
from gvm_stream.verify.code import shared_sandbox

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TINY = 10_000_000
"""Number of parameters below which a model is a toy: it follows no instructions, vLLM takes longer to start than it
saves, and the learning rate of pretrained models is too low."""
FIRST = {
    "gsm8k": r"\A\s*([-+]?[\d,]*\d)",
    "choice": r"\A\s*\(?([A-Za-z])\b",
    "exact": r"\A\s*(.+?)\.?(?:\n|\Z)",
}
"""Patterns for short answers at the beginning of a response."""
OPTIONS = re.compile(r"\bA\b.*\bB\b", re.DOTALL | re.IGNORECASE)
HELD_OUT = 16
"""Number of held-out prompts that is enough for a small data set."""
GROUP = 4
SINGLE = "accepted responses only, so one to a prompt is enough"
NO_LIMIT = 1 << 30
TOKEN_BYTES = 4
THINKING_TOKENS = 4096
"""Room for the reasoning of a model whose chat template has it think before it answers."""


def decide(model: str, data: str, overrides: Sequence[str] = (), *, out: Path = Path("run.toml")) -> Draft:
    """Return the configuration for a model and a data set, as it would be written to `out`. Nothing is written or
    printed. `overrides` have the form "section.key=value", and their values are final."""
    import torch

    if out.parent != Path():  # relative paths would be taken for those of its folder
        model, data = (str(Path(name).absolute()) if Path(name).exists() else name for name in (model, data))
    draft = Draft(str(out), overrides)
    draft.decide("run.dir", f"runs/{Path(data).stem}", "below the folder in which the run is started")
    draft.decide("run.steps", 100, "batches; a run that has ended goes on with --resume and more steps")
    if 1 in (draft.given("allocation.rollouts_per_prompt"), draft.given("allocation.min_rollouts")):
        draft.decide("allocation.coefficient", "reinforce", SINGLE)  # now, because the defaults do not go with it
        draft.decide("allocation.min_rollouts", 1, "as above")
    source = with_revision(model, str(draft.given("model.revision")))
    tokenizer = load_tokenizer(source, chat_template=str(draft.given("data.chat_template")))
    size = parameters(source)
    draft.decide("model.path", model, f"{size / 1e6:,.3g} million parameters")
    if "verifier.function" in draft and "verifier.weights" not in draft:
        draft.decide("verifier.kind", "python", "verifier.function is given")
    decide_source(draft, data)
    decide_columns(draft, data)
    gpus = torch.cuda.device_count()
    decide_machine(draft, size, gpus)
    draft.decide("data.format", *_format(tokenizer))
    check_template(draft.config())
    if rank := read_settings(source, ADAPTER).get("r"):
        draft.decide("learner.lora_rank", rank, "the model is an adapter, which is trained on; 0 would merge it")
    if draft.config().producer.uses_vllm and needs_bfloat16_on_vllm(source):
        draft.decide("model.dtype", "bfloat16", "vLLM computes linear attention in no other")
    config = draft.config()
    reader = config.verifier
    rows = list(islice(source_rows(prompt_sources(config.data, "train")[0], "train", verifier=reader), ROWS))
    if not verifier_given(draft) and (
        config.data.answer_column in LIVE_COLUMNS or are_tests([row.answer for row in rows])
    ):
        reader = msgspec.structs.replace(reader, kind="code")
    with shared_sandbox(reader.code):
        prompts = _read(config.data, reader, rows, None)
        if "code" in used_kinds(reader):
            form = _decide_code(draft, tokenizer, prompts, tiny=size < TINY)
        else:
            form = _decide_verifier(draft, tokenizer, prompts, tiny=size < TINY)
        _decide_lengths(draft, tokenizer, reader, rows, form)
    _decide_training(draft, {prompt.text for prompt in prompts}, tiny=size < TINY, gpu=gpus > 0)
    preflight(draft.config())  # what was given on the command line has to go with the rest
    return draft


def _format(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str]:
    if tokenizer.chat_template:
        return "chat", "the model has a chat template"
    return "raw", "the model has no chat template, so it goes on with the text of the prompt"


def _read(
    data: DataSection, reader: VerifierSection, rows: Sequence[RawRow], encoder: PromptEncoder | None
) -> list[Prompt]:
    """Return the usable prompts. Raise DataError if there are none."""
    data = msgspec.structs.replace(data, max_prompt_tokens=NO_LIMIT)
    read = [read_prompt(data, reader, encoder, "train", row) for row in rows]
    prompts = [prompt for prompt in read if isinstance(prompt, Prompt)]
    if not prompts:
        problem = next(problem.detail for problem in read if isinstance(problem, Problem))
        raise DataError(f"--data {data.train}: none of the first {len(rows)} rows can be used: {problem}")
    return prompts


def decide_machine(draft: Draft, size: int, gpus: int) -> None:
    """Decide on engine and devices for a model of `size` parameters on this machine, which has so many GPUs."""
    vllm = engine(ProducerSection(engine="vllm"))
    if size < TINY:
        draft.decide("producer.engine", "transformers", "the model is so small that vLLM would not pay off")
    elif vllm.result == "ok":
        draft.decide("producer.engine", "vllm", "it is installed")
    else:
        draft.decide("producer.engine", "transformers", "vLLM, which is much faster, is not installed")
    if not gpus:
        threads = max(1, int(usable_cpus()) // 2)
        for section in ("producer", "learner"):
            draft.decide(f"{section}.device", "cpu", "there is no GPU")
            draft.decide(f"{section}.threads", threads, "half of the processors")
        return
    for section in ("producer", "learner"):
        draft.decide(f"{section}.device", "cuda", "`gvm-stream run` divides the GPUs and their memory")
    draft.decide("learner.gradient_checkpointing", True, "far less memory for a third more computation")


def _decide_verifier(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], *, tiny: bool
) -> AnswerForm:
    """Decide how answers are judged, and what the model is told about them. Return what the gold answers are."""
    config = draft.config()
    if verifier_given(draft):
        return AnswerForm("", config.verifier.kind, "")
    answers = [prompt.answer for prompt in prompts]
    form = form_of(answers, config.data.train)
    if form.kind == "choice" and not OPTIONS.search(prompts[0].text):
        raise ConfigError(
            f"--data {config.data.train}: the answers are option letters, but the first prompt shows no options; write "
            "them into the prompts, or say with --verifier.kind=choice that they are there"
        )
    if config.data.format == "raw":
        draft.decide("verifier.overlong.mode", "score", "without a chat template, responses go on to the cap")
        if form.kind in FIRST and not any("\n" in answer for answer in answers):
            draft.decide("verifier.kind", "regex", form.reason)
            draft.decide("verifier.patterns.answer", FIRST[form.kind], "a response has to begin with its answer")
            return form._replace(max_tokens=0)
    draft.decide("verifier.kind", form.kind, form.reason)
    told = any(mark in prompts[0].text for mark in ("boxed", "####"))
    if form.instruction and not (told or tiny or config.data.format == "raw"):
        _instruct(draft, tokenizer, form)
    return form


def _decide_code(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, prompts: Sequence[Prompt], *, tiny: bool
) -> AnswerForm:
    if golds := [prompt.answer for prompt in prompts if prompt.verifier in ("", "code")]:
        decide_limits(draft, golds)
    if not verifier_given(draft):
        draft.decide("verifier.kind", CODE.kind, CODE.reason)
    draft.decide("verifier.workers", min(16, max(1, int(usable_cpus()) // 2)), "programs that are tested at a time")
    if draft.config().data.format == "raw":
        draft.decide("verifier.overlong.mode", "score", "without a chat template, responses go on to the cap")
    elif not tiny:
        _instruct(draft, tokenizer, CODE)
    return CODE


def _instruct(draft: Draft, tokenizer: PreTrainedTokenizerBase, form: AnswerForm) -> None:
    """Tell the model how to answer, if its chat template takes a system message."""
    told = msgspec.structs.replace(draft.config().data, system=form.instruction)
    if isinstance(PromptEncoder(tokenizer, told).encode([{"role": "user", "content": "1"}]), list):
        draft.decide("data.system", form.instruction, "so that the verifier finds the answer")


def _decide_lengths(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, reader: VerifierSection, rows: Sequence[RawRow], form: AnswerForm
) -> None:
    config = draft.config()
    window = context_window(config) or NO_LIMIT
    encoder = PromptEncoder(tokenizer, config.data)
    prompts = _read(config.data, reader, rows, encoder)
    longest = max(len(prompt.tokens) // TOKEN_BYTES for prompt in prompts)
    max_tokens = min(_power_of_two(longest), window // 2)
    draft.decide(
        "data.max_prompt_tokens", max_tokens, f"the longest of the first {len(prompts):,} prompts has {longest}"
    )
    room = window - draft.config().data.max_prompt_tokens
    wanted, reason = form.max_tokens, "room for reasoning"
    if not wanted:
        answer = max(len(tokenizer(prompt.answer, add_special_tokens=False)["input_ids"]) for prompt in prompts)
        minimum = 16 if config.data.format == "chat" else 1  # a chat model says a few words more
        wanted, reason = max(minimum, _power_of_two(2 * answer + 2)), f"the longest answer has {answer}"
    if encoder.thinks():
        wanted, reason = wanted + THINKING_TOKENS, f"{THINKING_TOKENS:,} more than an answer needs"
    if wanted > room:
        wanted, reason = room, f"what the context of {window:,} tokens has room for"
    if encoder.thinks():
        reason += "; the model begins with thinking"
        if "enable_thinking" in str(tokenizer.chat_template):
            reason += ", unless data.chat_template_kwargs.enable_thinking = false"
    draft.decide("sampling.max_tokens", wanted, reason)


def _power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


def _decide_allocation(draft: Draft, rollouts: int, pool: int, *, tiny: bool) -> int:
    """Decide who gets the `rollouts` of a batch, out of `pool` prompts. Return the number of prompts of a batch."""
    verifier = draft.config().verifier
    draft.decide("allocation.policy", "elimination", "solved and hopeless prompts get only a small chance")
    shaped = len(verifier.weights) + len(verifier.functions) > 1
    if tiny and not shaped:
        draft.decide("allocation.coefficient", "reinforce", SINGLE)
    else:
        reason = 'groups with a baseline; "reinforce", accepted responses only, starts faster (docs/benchmarks.md)'
        draft.decide("allocation.coefficient", "rloo", reason)
    if draft.given("allocation.coefficient") == "rloo":
        group, minimum, reason = GROUP, 2, "on average; a baseline takes at least two responses"
    else:
        group, minimum, reason = 1, 1, "different prompts teach more than further responses to one"
    prompts = min(rollouts // group, pool)
    draft.decide("allocation.prompts_per_step", prompts, "the size of a batch")
    draft.decide("allocation.rollouts_per_prompt", group, reason)
    draft.decide("allocation.min_rollouts", minimum, "as above")
    return prompts


def _decide_training(draft: Draft, texts: Collection[str], *, tiny: bool, gpu: bool) -> None:
    """Decide how to learn from the prompts `texts`, in many small steps."""
    config, heldout = draft.config(), 0
    if not config.data.heldout:
        enough = max(1, min(HELD_OUT, len(texts) // 8))
        counts = {share: sum(is_held_out(text, share) for text in texts) for share in (1 / 16, 1 / 8, 1 / 4, 1 / 2)}
        share = next((share for share, count in counts.items() if count >= enough), 1 / 2)
        draft.decide("data.heldout_share", share, "of the prompts measure the accuracy and are never trained on")
        heldout = counts[share]
        if not 0 < heldout < len(texts):
            raise DataError(f"--data {config.data.train}: {len(texts)} different prompts are too few to hold some out")
    prompts = _decide_allocation(draft, 256 if gpu else 64, len(texts) - heldout, tiny=tiny)
    draft.decide("allocation.max_lag", 1, "the next batch is sampled while the learner trains")
    if not gpu:
        draft.decide("producer.slots", 64, "responses at the same time; more are not faster on a CPU")
    draft.decide("learner.aggregate", "token_mean", "every token counts the same")
    draft.decide("learner.mini_batches", min(8, prompts), "small steps learn more from the same tokens")
    whole, adapter = (7e-5, 7e-4) if tiny else (5e-6, 5e-5)
    rate, what = (adapter, "the adapter of a") if config.learner.lora_rank else (whole, "a")
    draft.decide("learner.lr", rate, f"for small steps of {what} {'tiny' if tiny else 'pretrained'} model")
    draft.decide("learner.micro_batch_tokens", 16384 if gpu else 2048, "less if the learner runs out of memory")
    draft.decide("eval.prompts", 300 if gpu else 64, "held-out prompts; the more, the more precise the accuracy")
    draft.decide("eval.samples", 1, "of each of them")
