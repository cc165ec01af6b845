"""Decides on the recipe, and on what a recipe leaves open: the batch size and the learning rate."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from gvm_stream.config import UNLIMITED_STEPS, LearnerSection
from gvm_stream.config.recipes import LARGER_GROUP, RECIPES, SHORT_ANSWERS
from gvm_stream.config.variance_target import TARGET
from gvm_stream.gpu_info import Gpu
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.gpu_settings import fit_to_gpus
from gvm_stream.runner.setup.pipeline import decide_pipeline
from gvm_stream.runner.setup.split import decide_share
from gvm_stream.runner.setup.workload import estimate_workload

CPU_STEPS = 2
"""Number of optimiser steps a batch for a pretrained model on a CPU."""
TINY_RATE, PRETRAINED_RATE, RATE_STEPS = 7e-5, 5e-6, 8
"""Learning rates for this many optimiser steps a batch, or more."""
MAX_FACTOR, SHORT_ANSWER_FACTOR = 4, 6
"""Greatest factor on these rates for fewer steps, and that for the one step of `recommended` on short answers."""
TUNED_SIZE = 135e6
"""Number of parameters of the model for which that factor was found. It shrinks for larger ones."""
LARGE_SIZE, PUBLISHED_SIZE, PUBLISHED_RATE = 1e9, 7e9, 1e-6
"""Between these sizes, the rate falls by a power of the size to that of verl's GRPO example for Qwen2-7B."""
WARMUP_STEPS = 20
"""Number of optimiser steps of a large model's warm-up: the memory of AdamW's second moment, 1 / (1 - 0.95)."""
LONG_RUN, LONG_WARMUP_STEPS = 50, 10
"""Number of batches from which the rate of `recommended` decays, and the optimiser steps of its warm-up then."""
UNTESTED = "untested at this size"


def decide_recipe(draft: Draft, *, tiny: bool) -> bool:
    """Decide between groups and single rollouts, whichever goes with the keys that are given. Return True if it is
    single rollouts only because the model is tiny."""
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
    recipe = "single" if single else "recommended"
    targeted = "the variance target takes the place of its selection, group sizes and baseline"
    draft.decide("run.recipe", recipe, targeted if draft.given(TARGET) else RECIPES[recipe].description)
    return single and free


def decide_training(
    draft: Draft,
    checksums: Collection[int],
    *,
    tiny: bool,
    gpu: bool,
    size: float = TUNED_SIZE,
    cards: Sequence[Gpu] = (),
    rows: int = 0,
) -> None:
    """Decide how to learn from the training prompts, of which each is given by its `data.split.checksum`. `rows` is
    their number with the duplicates that the run keeps."""
    heldout = decide_share(draft, checksums)
    config, train = draft.config(), (len(checksums) - heldout) * (rows or len(checksums)) // len(checksums)
    allocation, recommended_on_cpu = config.allocation, config.run.recipe == "recommended" and not (gpu or tiny)
    if recommended_on_cpu and allocation.rollouts_per_prompt < LARGER_GROUP <= allocation.max_rollouts:
        draft.decide("allocation.rollouts_per_prompt", LARGER_GROUP, "on a CPU, a prompt costs more than a response")
        config = draft.config()
    group = config.allocation.rollouts_per_prompt
    prompts = max(1, min(int((256 if gpu else 64) // group), train))
    rollouts = prompts * config.allocation.usual_group
    draft.decide("allocation.prompts_per_step", prompts, f"the size of a batch: {rollouts:g} rollouts")
    if not recommended_on_cpu:
        draft.decide("allocation.max_lag", 1, "the next batch is sampled while the learner trains")
    else:
        draft.decide("allocation.max_lag", 2, "two batches are sampled while the learner trains; with one, both wait")
    if not gpu:
        draft.decide("producer.slots", 64, "responses at the same time; more would delay the first batch on a CPU")
    if not (gpu or tiny) and config.producer.engine == "transformers" and draft.given("allocation.max_lag"):
        draft.decide("producer.kv_policy", "keep", "on a CPU, a recomputed token costs half as much as a new one")
    prompts = int(str(draft.given("allocation.prompts_per_step")))
    if len(checksums) == 1 and train < max(2, prompts):
        draft.notes.append(
            f"A batch takes each row at most once, so it has only {train} x {group:g} rollouts. For more, repeat the "
            "row, or raise allocation.rollouts_per_prompt."
        )
    own_steps = "learner.lr" in draft or "learner.mini_batches" in draft
    short = config.sampling.max_tokens <= SHORT_ANSWERS and group >= LARGER_GROUP
    if one_step := recommended_on_cpu and short and config.learner.advantage == "posterior" and not own_steps:
        draft.decide("learner.mini_batches", 1, "with short answers, a step costs as much as several groups on a CPU")
    elif not (gpu or tiny or own_steps) and min(prompts, config.learner.mini_batches) >= RATE_STEPS:
        draft.decide("learner.mini_batches", CPU_STEPS, "each step computes common instructions again, so few on a CPU")
    elif prompts < config.learner.mini_batches:
        draft.decide("learner.mini_batches", prompts, "no more than there are prompts in a batch")
    prompt = config.data.max_prompt_tokens
    shared = prompt + min(prompt, math.ceil(group) * config.sampling.max_tokens)  # several responses to a long prompt
    tokens = max(16384 if gpu else 2048, shared)
    draft.decide("learner.micro_batch_tokens", tokens, "halved if the learner runs out of memory")
    if cards:
        decide_pipeline(draft, cards, train)
        fit_to_gpus(draft, cards)
    _decide_rate(draft, size, SHORT_ANSWER_FACTOR if one_step else MAX_FACTOR, tiny=tiny)
    if size > LARGE_SIZE and "learner.lr" not in draft.fixed:
        _decide_warmup(draft, train, size)
        draft.notes.append(f"learner.lr = {draft.given('learner.lr')} is derived from published runs, and {UNTESTED}.")
    if config.run.recipe == "recommended" and not tiny:
        _decide_decay(draft, train)


def _decide_warmup(draft: Draft, prompts: int, size: float) -> None:
    config = draft.config()
    batches = estimate_workload(config, prompts=prompts, prompt_tokens=0, size=size, gpu=True).steps
    steps = min(WARMUP_STEPS, batches * config.learner.mini_batches // 10)
    if steps > 1 and not config.learner.warmup_steps:
        draft.decide("learner.warmup_steps", steps, f"optimiser steps, while AdamW's moments settle; {UNTESTED}")


def _decide_decay(draft: Draft, prompts: int) -> None:
    """Let the rate decay unless the run is known to be short, or has no end to decay towards."""
    config = draft.config()
    run = config.run
    batches = min(run.steps, run.epochs * prompts / config.allocation.prompts_per_step or math.inf)
    endless = batches == UNLIMITED_STEPS and not (run.max_seconds or run.max_generated_tokens)
    if batches >= LONG_RUN and not endless and "learner.schedule" not in draft:
        draft.decide("learner.schedule", "linear", "at a constant rate, the noise of the last steps stays in the model")
        if batches < UNLIMITED_STEPS:  # a budget may end after a few batches
            draft.decide("learner.warmup_steps", LONG_WARMUP_STEPS, "optimiser steps, while AdamW's moments settle")


def _decide_rate(draft: Draft, size: float, max_factor: float, *, tiny: bool) -> None:
    """Decide on the learning rate. Fewer steps a batch take larger ones, and large models smaller ones."""
    config = draft.config()
    learner, steps = config.learner, config.learner.mini_batches
    factor = min(RATE_STEPS / steps, max_factor) * min(TUNED_SIZE / size, 1) ** 0.5
    if config.allocation.coefficient == "rloo" and _trains_on_failures(learner) and steps > 1:
        factor /= 2
    rate = (TINY_RATE if tiny else PRETRAINED_RATE) * max(factor, 1) * (10 if learner.lora_rank else 1)
    if size > LARGE_SIZE:
        rate *= (PUBLISHED_RATE / PRETRAINED_RATE) ** min(1, math.log(size / LARGE_SIZE, PUBLISHED_SIZE / LARGE_SIZE))
    what = f"{'the adapter of ' * bool(learner.lora_rank)}a {'tiny' if tiny else 'pretrained'} model"
    draft.decide(
        "learner.lr", float(f"{rate:.2g}"), f"for {what}, with {steps} optimiser step{'s' * (steps > 1)} a batch"
    )


def _trains_on_failures(learner: LearnerSection) -> bool:
    """Return whether failures have more than half the weight of successes."""
    return bool(learner.advantage_options.get("failed", learner.advantage != "raft") > 1 / 2)
