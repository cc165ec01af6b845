"""Decides what a run needs from what the model, the data and the machine are."""

from __future__ import annotations

import os
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

import msgspec

from gvm_stream.common.files import absolute_if_found
from gvm_stream.common.gpu_info import visible_gpus
from gvm_stream.common.processes.system import usable_cpus
from gvm_stream.config import BUDGETS, Config, DataSection, VerifierSection
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.engine import TINY, TRANSFORMERS_MAX_TOKENS, best_engine
from gvm_stream.config.overrides import AnyOverrides
from gvm_stream.config.recipes import DEFAULT_RECIPE, RECIPES
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.data import chat_template
from gvm_stream.config.rules.engine import kept_message_mib, needs_bfloat16_on_vllm
from gvm_stream.config.verifier import MODEL_KINDS, used_kinds
from gvm_stream.config.wording import Wording
from gvm_stream.errors import DataError
from gvm_stream.models.files import ADAPTER, read_settings, require_cached, with_revision
from gvm_stream.runner.ancestors import prompt_files
from gvm_stream.runner.forecast import forecast
from gvm_stream.runner.preflight import preflight
from gvm_stream.runner.setup.adapters import decide_quantized, decide_updates
from gvm_stream.runner.setup.columns import ROWS, decide_columns, note_unused_columns
from gvm_stream.runner.setup.cpu_settings import fit_to_cpu
from gvm_stream.runner.setup.dataset import decide_source
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.image_columns import decide_by_keys, note_images
from gvm_stream.runner.setup.pace import decide_pace
from gvm_stream.runner.setup.split import decide_tasks
from gvm_stream.runner.setup.survey import Survey
from gvm_stream.runner.setup.token_limits import LONGEST_TOKENS, decide_lengths
from gvm_stream.runner.setup.training import decide_training
from gvm_stream.runner.setup.verifier_choice import (
    are_tests,
    decide_code,
    decide_limits,
    decide_verifier,
    verifier_given,
)
from gvm_stream.runner.setup.workload import estimate_workload
from gvm_stream.stream.sizing.memory_needs import shape_of
from gvm_stream.stream.sizing.weights_folder import SharedMemory
from gvm_stream.tasks.data.code_rows import LIVE_COLUMNS
from gvm_stream.tasks.data.prepare import load_tokenizer
from gvm_stream.tasks.data.prompt_store import describe_bad_rows
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.data.row_check import Problem
from gvm_stream.tasks.data.row_sample import RowSample
from gvm_stream.tasks.data.rows.prompt import read_prompt
from gvm_stream.tasks.data.sources import RawRow, source_rows
from gvm_stream.verify.code import shared_sandbox

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def decide(model: str, data: str, overrides: AnyOverrides = (), *, out: Path = Path("run.toml")) -> Draft:
    """Return the configuration for a model and a data set, as it would be written to `out`. Nothing is written or
    printed. The values of `overrides` are final, and errors are in their wording."""
    if out.parent != Path():  # relative paths would be taken for those of its folder
        model, data = absolute_if_found(model), absolute_if_found(data)
    draft = Draft(str(out), overrides)
    source = with_revision(model, str(draft.given("model.revision")))
    require_cached(source)  # before the slow imports

    import torch

    tokenizer = load_tokenizer(source, chat_template=str(draft.given("data.chat_template")))
    shape = shape_of(source)
    size, tiny = shape.parameters, shape.parameters < TINY

    # What follows from the arguments alone.
    draft.decide("run.dir", f"runs/{_run_name(data)}", "below the folder in which the run is started")
    if not any(draft.given(f"run.{budget}") for budget in BUDGETS):
        draft.decide("run.steps", 100, "batches; a run that has ended continues with --resume and more steps")
    draft.decide("model.path", model, f"{float(f'{size / 1e6:.3g}'):,g} million parameters")
    _follow_given_keys(draft, source)
    draft.decide("run.recipe", DEFAULT_RECIPE, RECIPES[DEFAULT_RECIPE].description)
    draft.decide("data.format", *_format(tokenizer))

    # Where the prompts and answers are.
    with draft.without("data.choice_answer"):  # which is refused until the columns with the options are known
        decide_source(draft, data)
        rows = decide_columns(draft, data)

    # The machine, and how the model is loaded on it.
    gpus = 0 if draft.given("learner.device") == draft.given("producer.device") == "cpu" else torch.cuda.device_count()
    engine_is_given = "producer.engine" in draft
    decide_machine(draft, size, gpus)
    refuse(chat_template(draft.config()))
    _decide_loading(draft, source)

    # The reward, the lengths and the tasks, from all rows.
    prompts, survey = _decide_reward_and_lengths(draft, tokenizer, tiny=tiny)
    if gpus and not draft.config().environment.id:
        draft.decide("verifier.workers", 0, "one process, and more on the free cores if verdicts take time")
    if not (gpus or engine_is_given):
        _prefer_shared_prefixes(draft, source)
    if draft.config().data.images:
        note_images(draft, survey)
    note_unused_columns(draft, rows, prompts, survey.categories)
    draft.notes.extend(f"{line}." for line in describe_bad_rows(survey.totals))
    survey = decide_tasks(draft, survey)

    # Batches, memory and weight updates.
    cards = visible_gpus() if gpus else ()
    decide_training(draft, survey.checksums, tiny=tiny, gpu=gpus > 0, cards=cards, rows=survey.rows)
    if not gpus:
        fit_to_cpu(draft, shape)
    if not tiny:  # a tiny model is merged in no time
        decide_updates(draft, shape, cards)
    batch_s = decide_pace(draft, shape, cards, SharedMemory.here(), survey.prompts) if cards else 0.0

    # Evaluations, which get a share of the run's time.
    config = draft.config()
    train, heldout = survey.split_sizes(config.data.heldout_share)
    length = min(_mean_tokens(tokenizer, prompts) + survey.image_tokens, config.data.max_prompt_tokens)
    work = estimate_workload(config, prompts=train, prompt_tokens=length, size=size, gpu=gpus > 0, batch_s=batch_s)
    inherits_split = config.data.holds_out_share and prompt_files(source)
    decide_evaluation(draft, work, [] if config.environment.id or inherits_split else heldout)

    if (mebibytes := kept_message_mib(draft.config())) > config.stream.max_message_mib:
        draft.decide("stream.max_message_mib", mebibytes, "holds a group with the tokens that sampling has kept")
    preflight(draft.config())  # what was given has to go with the rest
    draft.forecast = forecast(draft.config(), cards, train)
    return draft


def _follow_given_keys(draft: Draft, source: str) -> None:
    """Choose the verifier, the engine and images if a given key needs them."""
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


def _decide_loading(draft: Draft, source: str) -> None:
    if rank := read_settings(source, ADAPTER).get("r"):
        draft.decide("learner.lora_rank", rank, "the model is an adapter, which is trained on; 0 would merge it")
    if draft.config().producer.uses_vllm and needs_bfloat16_on_vllm(source):
        draft.decide("model.dtype", "bfloat16", "vLLM computes linear attention in no other")
    decide_quantized(draft)


def _decide_reward_and_lengths(
    draft: Draft, tokenizer: PreTrainedTokenizerBase, *, tiny: bool
) -> tuple[list[Prompt], Survey]:
    """Return a sample of the training prompts, and the survey of all rows."""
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
            form = decide_code(draft, tokenizer, prompts, tiny=tiny)
        else:
            form = decide_verifier(draft, tokenizer, prompts, tiny=tiny)
        survey = decide_lengths(draft, tokenizer, prompts, form)
    if "code" in used_kinds(reader) or survey.max_tests or survey.max_calls:
        decide_limits(draft, survey.max_tests, survey.max_calls)
    return prompts, survey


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
    from gvm_stream.models.prefix_sharing import sharing_problem
    from gvm_stream.producers.engines.transformers.slots import attends_to_all

    config = draft.config()
    if config.producer.engine == "vllm" and config.sampling.max_tokens <= TRANSFORMERS_MAX_TOKENS:
        model = load_skeleton(source)
        if attends_to_all(model, config.max_length) and not sharing_problem(model):
            draft.revise("producer.engine", "transformers", "on a CPU, it starts sooner than vLLM and keeps up here")


def _run_name(data: str) -> str:
    """Return the name of the data, or of the folder of a pattern. A shell would expand a name such as `*`."""
    names = Path(data.removesuffix(".gz")).stem, *reversed(Path(data).parent.parts)
    return next((name for name in names if not set(name) & set("*?[/")), "run")
