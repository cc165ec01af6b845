"""Decides on the recipe, and on what a recipe leaves open: the batch size and the learning rate."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from gvm_stream.config import UNLIMITED_STEPS
from gvm_stream.config.learner import MUON_FACTOR
from gvm_stream.config.recipe_forms import CURRENT_FORM, GROUP, LARGER_GROUP, PLANNED_FORM, form_of, key_of_former_form
from gvm_stream.config.recipes import RECIPES
from gvm_stream.config.variance_target import TARGET
from gvm_stream.gpu_info import Gpu
from gvm_stream.runner.setup.batch_and_lag import decide_pipeline
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.gpu_settings import fit_to_gpus
from gvm_stream.runner.setup.split import decide_share

LONG_RUN, WARMUP_STEPS = 50, 10
"""Number of batches from which a given rate of `recommended` decays, and the optimiser steps of its warm-up then."""


def decide_recipe(draft: Draft, *, tiny: bool) -> bool:
    """Decide on the adaptive rule, unless a given key belongs to another method. Return True if the recipe is `single`
    only because the model is tiny."""
    given = draft.values()
    if given.get("run.recipe") == "recommended":
        draft.revise("run.recipe", form_of(given), "the form of `recommended` that this file keeps")
    one_rollout = [key for key in (GROUP, "allocation.max_rollouts") if given.get(key) == 1]
    if key := key_of_former_form(given) or next(iter(one_rollout), ""):
        return _decide_former_recipe(draft, key, tiny=tiny)
    draft.decide("run.recipe", CURRENT_FORM, RECIPES[CURRENT_FORM].description)
    return False


def _decide_former_recipe(draft: Draft, cause: str, *, tiny: bool) -> bool:
    """Decide between planned groups and single rollouts, as the releases did for which such a call was written."""
    sizes = [draft.given(f"allocation.{key}") for key in ("rollouts_per_prompt", "min_rollouts")]
    free = not (1 in sizes or "run.recipe" in draft or "allocation.coefficient" in draft)
    coefficient = draft.given("allocation.coefficient")
    if draft.given(TARGET):
        single = False
    elif coefficient:
        single = coefficient != "rloo"
    else:
        shaped = draft.count("verifier.weights") + draft.count("verifier.functions") > 1
        single = (tiny and not shaped) or 1 in sizes
    draft.decide("run.recipe", "single" if single else PLANNED_FORM, f"the default does not go with the given {cause}")
    return single and free


def decide_training(
    draft: Draft,
    checksums: Collection[int],
    *,
    tiny: bool,
    gpu: bool,
    cards: Sequence[Gpu] = (),
    rows: int = 0,
) -> None:
    """Decide how to learn from the training prompts, of which each is given by its `data.split.checksum`. `rows` is
    their number with the duplicates that the run keeps."""
    heldout = decide_share(draft, checksums)
    config, train = draft.config(), (len(checksums) - heldout) * (rows or len(checksums)) // len(checksums)
    recommended = config.run.recipe.startswith("recommended")
    allocation, former = config.allocation, recommended and config.run.recipe != CURRENT_FORM
    if former and not (gpu or tiny) and allocation.rollouts_per_prompt < LARGER_GROUP <= allocation.max_rollouts:
        draft.decide("allocation.rollouts_per_prompt", LARGER_GROUP, "on a CPU, a prompt costs more than a response")
        config = draft.config()
    group = config.allocation.rollouts_per_prompt
    prompts = max(1, min(int((256 if gpu else 64) // group), train))
    rollouts = prompts * config.allocation.usual_group
    about = "about " * config.allocation.has_target
    draft.decide("allocation.prompts_per_step", prompts, f"the size of a batch: {about}{rollouts:g} rollouts")
    if gpu or tiny or not former:
        draft.decide("allocation.max_lag", 1, "the next batch is sampled while the learner trains")
    else:
        draft.decide("allocation.max_lag", 2, "two batches are sampled while the learner trains; with one, both wait")
    if not gpu:
        draft.decide("producer.slots", 64, "responses at the same time; more would delay the first batch on a CPU")
    if not (gpu or tiny) and config.producer.engine == "transformers" and draft.given("allocation.max_lag"):
        draft.decide("producer.kv_policy", "keep", "on a CPU, a recomputed token costs half as much as a new one")
    prompts = int(str(draft.given("allocation.prompts_per_step")))
    if train < prompts or train == len(checksums) == 1:
        draft.notes.append(
            f"A batch takes each row at most once, so it has only {train} x {group:g} rollouts. For more, repeat the "
            'rows with data.duplicates = "keep", or raise allocation.rollouts_per_prompt.'
        )
    if prompts < config.learner.mini_batches:
        draft.decide("learner.mini_batches", prompts, "no more than there are prompts in a batch")
    prompt = config.data.max_prompt_tokens
    shared = prompt + min(prompt, math.ceil(group) * config.sampling.max_tokens)  # several responses to a long prompt
    tokens = max(16384 if gpu else 2048, shared)
    draft.decide("learner.micro_batch_tokens", tokens, "halved if the learner runs out of memory")
    if cards:
        decide_pipeline(draft, cards, train)
        fit_to_gpus(draft, cards)
    _decide_rate(draft)
    if draft.given("learner.lr") == "auto":
        _decide_decay(draft)
    elif recommended and not tiny:
        _decide_given_schedule(draft, train)


def _decide_rate(draft: Draft) -> None:
    learner = draft.config().learner
    if learner.optimizer != "muon" or "learner.muon_lr" not in draft:
        draft.decide("learner.lr", "auto", "the learner measures it, from how far its first updates move the policy")
    elif not learner.lora_rank:  # Muon trains all of an adapter
        draft.decide("learner.lr", learner.muon_lr / MUON_FACTOR, "for the weights that Muon does not train")


def _decide_decay(draft: Draft) -> None:
    """Let the rate decay, unless the run has no end to decay towards."""
    run = draft.config().run
    if run.steps != UNLIMITED_STEPS or run.epochs or run.max_seconds or run.max_generated_tokens:
        draft.decide("learner.schedule", "linear", "at a constant rate, the noise of the last steps stays in the model")


def _decide_given_schedule(draft: Draft, prompts: int) -> None:
    """Decide on the schedule with which users have tuned their rates in all releases."""
    config = draft.config()
    batches = min(config.run.steps, config.run.epochs * prompts / config.allocation.prompts_per_step or math.inf)
    if batches >= LONG_RUN and "learner.schedule" not in draft:
        _decide_decay(draft)
        if batches < UNLIMITED_STEPS:  # a budget may end after a few batches
            draft.decide("learner.warmup_steps", WARMUP_STEPS, "optimiser steps, while AdamW's moments settle")
