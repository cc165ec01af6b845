"""Checks of the model and of the data."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Literal

from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.commands.verify.dataset import check_rows
from gvm_stream.common.gpu_info import visible_gpus
from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.verifier import used_kinds
from gvm_stream.errors import ConfigError, GvmStreamError, ModelError
from gvm_stream.methods import load_methods
from gvm_stream.models.files import base_of, split_revision, text_settings
from gvm_stream.runner.forecast import RunLength
from gvm_stream.runner.preflight import preflight
from gvm_stream.stream.sizing.disk_needs import run_bytes
from gvm_stream.stream.sizing.memory_needs import shape_of
from gvm_stream.stream.sizing.weights_folder import weights_root
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.context_window import context_window, end_token_ids, require_embeddings, require_room
from gvm_stream.tasks.data.environment_tasks import prepare_tasks
from gvm_stream.tasks.data.prepare import load_tokenizer
from gvm_stream.tasks.data.prompt_store import describe, describe_answered, describe_unused_images
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.data.rows.prompt import read_prompt
from gvm_stream.tasks.data.sources import source_rows
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from gvm_stream.tasks.images.store import ImageStore

OVERLAPS = ("duplicate", "heldout_in_train")
"""Problems of rows that need no warning, because another row has their prompt."""


def model(path: str, key: str = "model.path") -> Finding:
    """Check the configuration, the tokenizer and the weight files of a model, without loading the weights."""
    try:
        end_tokens = end_token_ids(load_tokenizer(path, key=key), path)
        count = shape_of(path, key).parameters
    except GvmStreamError as error:
        return Finding("fail", str(error), f"{key} must be a checkpoint folder or a hub name")
    found = f"{path}: {count / 1e6:,.3g} M parameters"
    weights = weights_place(base_of(path))
    if weights == "missing":
        return Finding("fail", f"{found}, but no *.safetensors file is there", "save the model with its weights")
    if weights == "remote":
        advice = "download it to every host before: the first start of each process would wait for that"
        return Finding("warn", f"{found}, weights not in this host's cache", advice)
    if not end_tokens:
        advice = "name eos_token_id in its generation_config.json: without it, responses end at sampling.max_tokens"
        return Finding("warn", f"{found}, but no end token", advice)
    return Finding("ok", found)


def combination(config: Config) -> Finding:
    try:
        preflight(config)
    except ConfigError as error:
        return Finding("fail", str(error), "docs/data.md#models lists the supported combinations")
    if not text_settings(config.model.source):
        return Finding("warn", "not known: the model cannot be loaded", "see the model")
    return Finding("ok", "model, engine and learner are compatible")


def prefix_tree(config: Config) -> Finding:
    """Say whether the learner computes a prefix that samples share once."""
    from gvm_stream.learner.step.prefix_tree_costs import why_rows  # imports torch
    from gvm_stream.models.loading import load_skeleton

    try:
        methods, kernel = load_methods(config, "all"), config.learner.attention
        sources = {"model.path": config.model.source} | methods.models()
        reason = why_rows([load_skeleton(source, key) for key, source in sources.items()], methods, kernel)
    except GvmStreamError:
        return Finding("warn", "not known: the model or the methods cannot be loaded", "see the combination")
    if reason:
        return Finding("ok", f"none, the learner computes padded rows and repeats their prompts: {reason}")
    limit, prompt = config.learner.micro_batch_tokens, config.data.max_prompt_tokens
    if limit <= prompt:
        found = f"none for prompts of learner.micro_batch_tokens = {limit} or more, and they may have {prompt}"
        return Finding("warn", found, "raise it to the longest prompt and the responses of a group")
    return Finding("ok", "the learner computes a prefix that samples share once, wherever that is faster")


def context(config: Config) -> Finding:
    """Check whether the longest prompt with the longest response fits into the model's context window."""
    try:
        require_room(config)
        window = context_window(config)
    except ModelError:
        return Finding("warn", "not known: the model cannot be loaded", "see the model")
    except ConfigError as error:
        return Finding("fail", str(error), "lower one of the keys, or take a model with a longer context")
    tokens = config.data.max_prompt_tokens + config.sampling.max_tokens
    limit = "no known limit" if window is None else f"a context window of {window:,}"
    return Finding("ok", f"up to {tokens:,} tokens of prompt and response; the model has {limit}")


def prompt(config: Config) -> Finding:
    """Show the first prompt as the model gets it."""
    if config.environment.id:
        return Finding("ok", "the environment writes it when a rollout begins; `gvm-stream rollouts` shows it")
    encoder = None
    try:
        encoder = _encoder(config)
        first = first_prompt(config, encoder)
    except GvmStreamError:
        first = None
    if not encoder or not first:
        return Finding("warn", "not known: the model or the data cannot be used", "see the model and the data")
    try:
        require_embeddings(config, [first])
    except ModelError as error:
        return Finding("fail", str(error), "take the tokenizer that the model was trained with")
    return Finding("ok", encoder.show(first))


def first_prompt(config: Config, encoder: PromptEncoder | None, store: ImageStore | None = None) -> Prompt | None:
    """Return the first usable prompt for training. Raise GvmStreamError if the data cannot be read."""
    source, by_task = prompt_sources(config.data, "train")[0], "reasoning_gym" in used_kinds(config.verifier)
    encoder = encoder and encoder.with_system(source.data.system)
    rows = source_rows(source, "train", entries=by_task, verifier=config.verifier)
    read = (read_prompt(source.data, config.verifier, encoder, "train", row, store=store) for row in rows)
    return next((prompt for prompt in read if isinstance(prompt, Prompt)), None)


def _encoder(config: Config) -> PromptEncoder | None:
    """Return the prompt encoder, or None if the model's tokenizer cannot be loaded."""
    try:
        tokenizer = load_tokenizer(config.model.source)
    except ModelError:
        return None
    return PromptEncoder(tokenizer, data_with_tools(config), source=config.model.source)


def parameters(path: str) -> int:
    """Return the number of parameters of the model at `path`. Raise ModelError if the model cannot be loaded."""
    return shape_of(path).parameters


def weights_place(path: str) -> Literal["local", "remote", "missing"]:
    from huggingface_hub import try_to_load_from_cache

    if Path(path).is_dir():
        return "local" if any(Path(path).glob("*.safetensors")) else "missing"
    hub_name, revision = split_revision(path)
    names = ("model.safetensors", "model.safetensors.index.json")
    return (
        "local"
        if any(isinstance(try_to_load_from_cache(hub_name, name, revision=revision), str) for name in names)
        else "remote"
    )


def disk_needed(config: Config) -> float:
    """Return the number of bytes that `run.dir` takes during the run: the checkpoints, one more while it is written,
    the published weights, the spool and the logged rollouts. Return 0 if the model is not known."""
    try:
        shape = shape_of(config.model.source)
    except ModelError:
        return 0.0
    steps = config.run.steps
    seconds = RunLength.of(config, shape, visible_gpus() if config.learner.device != "cpu" else ()).seconds
    return run_bytes(config, shape, steps, seconds, elsewhere=bool(weights_root(config, shape)))


def data(config: Config) -> Finding:
    """Check every row of each split in the same way as a run reads it."""
    if config.environment.id:
        return _tasks(config)
    try:
        checked = check_rows(config, _encoder(config), strict=True)
    except GvmStreamError as error:
        return Finding("fail", str(error), "correct the [data] section")
    problems = Counter((bad.split, bad.problem) for bad in checked.refused)
    found = [
        f"{name}: {usable:,} of all {rows:,} rows usable"
        + "".join(f", {count:,} {problem}" for (of, problem), count in sorted(problems.items()) if of == name)
        for name, (usable, rows) in checked.sets.items()
    ]
    found += describe_answered(checked.answered) + describe_unused_images(checked.unused_images)
    found += [f"{checked.tests_left_out:,} large tests left out (verifier.code.tests_kib)"] * (
        checked.tests_left_out > 0
    )
    text, advice = "; ".join(found), "gvm-stream verify check --config FILE names the rows"
    if not all(usable for usable, _ in checked.sets.values()):
        return Finding("fail", text, advice)
    if any(problem not in OVERLAPS for _, problem in problems):
        return Finding("warn", text, advice)
    return Finding("ok", text)


def _tasks(config: Config) -> Finding:
    """Load the environment and count its tasks."""
    try:
        prompts = prepare_tasks(config, load_tokenizer(config.model.source), end_tokens=())
    except GvmStreamError as error:
        return Finding("fail", str(error), "correct the [environment] section")
    return Finding("ok", f"environment {config.environment.id}: {describe(prompts, config.eval.prompts)}")
